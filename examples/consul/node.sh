#!/bin/sh
# Starts a Consul server with TLS and ACLs.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
id=$1 directory=$(realpath -m "$2")
cd "$(dirname "$0")"

exec consul agent -config-file consul.hcl -node "n$id" -bind "10.87.0.1$id" -data-dir "$directory"
