#!/bin/sh
# Starts a member of a MongoDB replica set. Clients must log in.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
id=$1 directory=$2

mkdir -p "$directory"
# The shared secret of all members.
(umask 077 && echo changemetoo >"$directory/key")
exec mongod --replSet rs0 --dbpath "$directory" --bind_ip "127.0.0.1,10.87.0.1$id" \
    --keyFile "$directory/key" --nounixsocket --quiet --wiredTigerCacheSizeGB 0.25 --oplogSize 100
