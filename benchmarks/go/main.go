// This command runs one hashicorp/raft server for the benchmarks to compare pyraft with.
//
// Like benchmarks/server.py, it reads requests from standard input and writes responses to
// standard output, one JSON object per line. It exits at end of input.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"time"
)

type request struct {
	Do   string          `json:"do"`
	With json.RawMessage `json:"with"`
}

func main() {
	if len(os.Args) == 2 && os.Args[1] == "versions" {
		respond(versions(), nil)
		return
	}
	var given settings
	if err := json.Unmarshal([]byte(os.Args[1]), &given); err != nil {
		fatal(err)
	}
	node, err := open(given)
	if err != nil {
		fatal(err)
	}
	if err := node.waitForLeader(30 * time.Second); err != nil {
		fatal(err)
	}
	respond(map[string]any{"library": "hashicorp/raft"}, nil)
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(make([]byte, 1<<16), 1<<20)
	for lines.Scan() {
		var next request
		if err := json.Unmarshal(lines.Bytes(), &next); err != nil {
			fatal(err)
		}
		respond(node.handle(next))
	}
	node.close()
}

// respond prints a request's result or error as one line of JSON.
func respond(result any, err error) {
	line := map[string]any{"ok": result}
	if err != nil {
		line = map[string]any{"error": err.Error()}
	}
	text, err := json.Marshal(line)
	if err != nil {
		fatal(err)
	}
	fmt.Println(string(text))
}

func versions() map[string]string {
	found := map[string]string{"go": runtime.Version()}
	info, ok := debug.ReadBuildInfo()
	if ok {
		for _, module := range info.Deps {
			found[module.Path] = module.Version
		}
	}
	return found
}

func fatal(err error) {
	fmt.Fprintln(os.Stderr, err)
	os.Exit(1)
}
