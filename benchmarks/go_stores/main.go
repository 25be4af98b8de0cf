// This command contains an etcd server and a load generator for both etcd and pyraft.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"runtime/debug"
	"strings"
	"time"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

// loadSpec describes the load that the Python driver requests. Each process runs one load.
type loadSpec struct {
	Kind     string // "pyraft" or "etcd"
	Server   string // the leader's client address, as host:port
	Follower string // a follower's client address
	Work     string // the name of a case in stores.py
	Clients  int    // number of clients, or of watches
	Seconds  float64
	WarmUp   float64
	Batch    []byte // for pyraft, the encoded batch command (base64 in JSON)
	Size     int    // number of keys in a batch
}

func main() {
	switch {
	case len(os.Args) > 1 && os.Args[1] == "etcd":
		etcdmain.Main(append([]string{"etcd"}, os.Args[2:]...))
	case len(os.Args) == 3 && os.Args[1] == "leader":
		leader, err := findLeader(strings.Split(os.Args[2], ","))
		respond(leader, err)
	case len(os.Args) == 2 && os.Args[1] == "versions":
		respond(versions(), nil)
	case len(os.Args) == 3 && os.Args[1] == "load":
		var spec loadSpec
		if err := json.Unmarshal([]byte(os.Args[2]), &spec); err != nil {
			respond(nil, err)
		}
		figures, err := run(spec)
		respond(figures, err)
	default:
		fmt.Fprintln(os.Stderr, "usage: stores etcd FLAGS... | leader HOST:PORT,... | load JSON | versions")
		os.Exit(2)
	}
}

func respond(value any, err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	if err := json.NewEncoder(os.Stdout).Encode(value); err != nil {
		os.Exit(1)
	}
}

func versions() map[string]string {
	found := map[string]string{}
	if info, ok := debug.ReadBuildInfo(); ok {
		found["go"] = info.GoVersion
		for _, module := range info.Deps {
			if module.Path == "go.etcd.io/etcd/server/v3" {
				found["etcd"] = module.Version
			}
		}
	}
	return found
}

func seconds(value float64) time.Duration {
	return time.Duration(value * float64(time.Second))
}
