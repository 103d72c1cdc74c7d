#!/bin/sh
# Starts a Nomad server with ACLs.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
id=$1 directory=$(realpath -m "$2") here=$(dirname "$0")

exec nomad agent -config "$here/nomad.hcl" -node "n$id" -bind "10.87.0.1$id" -data-dir "$directory"
