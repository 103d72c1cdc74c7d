#!/bin/sh
# Runs the three nodes of this example on one machine, on 127.0.0.11 to 127.0.0.13.
#   local.sh start DIRECTORY         starts the nodes that are not running, and waits for them
#   local.sh kill DIRECTORY NODE     kills all processes of NODE: n1, n2 or n3
#   local.sh stop DIRECTORY          kills all nodes; DIRECTORY keeps their data and logs
# If root runs it, the user `postgres` needs access to DIRECTORY, so it must not be in /root.
set -eu
# These would replace the settings that Patroni gives to its own connections.
unset PGHOST PGPORT PGUSER PGPASSWORD PGDATABASE

fail() {
    echo "$1" >&2
    exit 1
}

case "$#:${1-}:${3-}" in
2:start: | 2:stop: | 3:kill:n[123]) ;;
*) fail "usage: local.sh start DIRECTORY | kill DIRECTORY n1|n2|n3 | stop DIRECTORY" ;;
esac
here=$(cd "$(dirname "$0")" && pwd)
[ "$1" != start ] || [ -d "$2" ] || install -d "$2"
directory=$(cd "$2" && pwd -P)

# Prints the processes of a node. PostgreSQL leaves the process group of Patroni, so they are
# recognized by their programs and their working directories.
processes() {
    for pid in $(pgrep -x 'sh|etcd|patroni|postgres' 2> /dev/null); do
        case $(readlink "/proc/$pid/cwd") in
        "$directory/$1" | "$directory/$1"/*) echo "$pid" ;;
        esac
    done
}

kill_node() {
    while pids=$(processes "$1") && [ -n "$pids" ]; do
        kill -KILL $pids 2> /dev/null || true
        sleep 0.1
    done
}

start_node() {
    [ -z "$(processes "n$1")" ] || return 0
    node=$directory/n$1
    install -d "$node"
    for file in node.sh patroni.yml; do
        sed "s/10\.87\.0\./127.0.0./g; s/0\.0\.0\.0/127.0.0.1$1/" "$here/$file" > "$node/$file"
    done
    # The nodes share the CPU and the disk, so the primary must wait longer for etcd.
    sed -i 's/retry_timeout: .*/retry_timeout: 9/' "$node/patroni.yml"
    # Only n1 may create the database, so it is always the first primary.
    [ "$1" = 1 ] || sed -i '/^bootstrap:/,/^$/d' "$node/patroni.yml"
    env -C "$node" setsid sh node.sh "$1" . < /dev/null >> "$node.log" 2>&1 &
    echo $! > "$node.pid"
}

# Waits until Patroni reports that a node is a running primary or replica.
wait_for_node() {
    for _ in $(seq 600); do
        curl -fs -m 5 --noproxy '*' -o /dev/null "http://127.0.0.1$1:8008/read-only" && return
        sleep 0.3
        # The shell of node.sh becomes Patroni.
        kill -0 "$(cat "$directory/n$1.pid")" 2> /dev/null || break
    done
    tail -n 3 "$directory/n$1.log" >&2
    fail "n$1 has not started: see $directory/n$1.log"
}

case $1 in
start)
    for program in etcd patroni curl pgrep; do
        command -v "$program" > /dev/null || fail "$program is not installed"
    done
    for id in 1 2 3; do start_node "$id"; done
    for id in 1 2 3; do
        wait_for_node "$id"
        echo "n$id runs on 127.0.0.1$id"
    done
    ;;
kill)
    [ -n "$(processes "$3")" ] || fail "$3 is not running"
    kill_node "$3"
    ;;
stop) for node in n1 n2 n3; do kill_node "$node"; done ;;
esac
