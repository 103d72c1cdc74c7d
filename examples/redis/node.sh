#!/bin/sh
# Starts a node with Redis.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
# Node 1 is the first primary.
set -eu
id=$1 directory=$2 here=$(dirname "$0")

if [ ! -e "$directory" ]; then
    mkdir -p "$directory"
    cp "$here/redis.conf" "$directory"
    if [ "$id" != 1 ]; then
        echo "replicaof 10.87.0.11 6379" >>"$directory/redis.conf"
    fi
fi
cd "$directory"
exec redis-server redis.conf
