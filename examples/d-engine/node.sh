#!/bin/sh
# Starts one of three nodes on this host, with the ports of d-engine's guide.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
id=$1
mkdir -p "$2"
cd "$2"
cat >node.toml <<TOML
[cluster]
node_id = $id
listen_address = "127.0.0.1:908$id"
db_root_dir = "db"
initial_cluster = [
    { id = 1, address = "127.0.0.1:9081", role = 1, status = 3 },
    { id = 2, address = "127.0.0.1:9082", role = 1, status = 3 },
    { id = 3, address = "127.0.0.1:9083", role = 1, status = 3 },
]

[raft.snapshot]
snapshots_dir = "snapshots"
TOML
exec d-engine-node . "127.0.0.1:808$id" "127.0.0.1:1000$id"
