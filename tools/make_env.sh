#!/bin/sh
# Usage: tools/make_env.sh <folder> [<interpreter> [demo | lowest | integrations]]
# Create the virtual environment with the newest Python that runs, is recent enough and has
# venv. Each candidate is probed, because version managers leave shims on PATH for versions
# that are not active.
set -eu

venv=$1
wanted=${2:-}
stage=${3:-}
probe='import sys, ensurepip, venv; sys.exit(sys.version_info < (3, 11))'

works() {
    "$1" -c "$probe" >/dev/null 2>&1
}

if [ -n "$wanted" ]; then
    if works "$wanted"; then
        exec "$wanted" "${0%.sh}.py" "$venv" ${stage:+"$stage"}
    fi
    echo "PYTHON=$wanted does not run, is older than 3.11, or lacks venv and ensurepip" \
        "(on Debian and Ubuntu, install python3-venv)." >&2
    exit 1
fi

better=-gt
if [ "$stage" = lowest ]; then # old releases of the dependencies have no wheels for new Pythons
    better=-lt
fi

best=
for pattern in 'python3.[1-9][0-9]' python3 python; do
    # Try every directory on PATH: a broken shim may shadow a working interpreter.
    IFS=:
    for folder in $PATH; do
        for candidate in "${folder:-.}"/$pattern; do
            [ -e "$candidate" ] || continue # a pattern without a match stays as it is
            if [ -z "$best" ] || test "${candidate##*.}" "$better" "${best##*.}"; then
                works "$candidate" || continue
                best=$candidate
                case $pattern in python3 | python) break 2 ;; esac # these names have no version to compare
            fi
        done
    done
    unset IFS
    if [ -n "$best" ]; then
        exec "$best" "${0%.sh}.py" "$venv" ${stage:+"$stage"}
    fi
done

echo "Python 3.11 or newer with venv and ensurepip was not found. Install it (on Debian and" \
    "Ubuntu, with python3-venv), or specify it: make PYTHON=/path/to/python3.12 ..." >&2
exit 1
