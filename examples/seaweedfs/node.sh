#!/bin/sh
# Starts a master of SeaweedFS.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
id=$1 directory=$2

host() {
    echo "10.87.0.1$1"
}
mkdir -p "$directory"
exec weed -logtostderr master -ip "$(host "$id")" -mdir "$directory" -electionTimeout 2s \
    -peers "$(host 1):9333,$(host 2):9333,$(host 3):9333"
