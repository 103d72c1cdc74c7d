#!/bin/sh
# Starts a node of EzRaft's key-value store. Node 1 founds the cluster, and the others join it.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
kvstore=$PWD/bin/kvstore
mkdir -p "$2"
cd "$2"
if [ "$1" = 1 ]; then
    exec "$kvstore" --addr 10.87.0.11:8081
fi
# A node ends if it cannot join, because node 1 has not started yet.
until "$kvstore" --addr "10.87.0.1$1:8081" --seed 10.87.0.11:8081; do
    sleep 1
done
