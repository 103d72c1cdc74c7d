#!/bin/sh
# Starts a Vault node with TLS and integrated storage.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
id=$1 directory=$(realpath -m "$2")
cd "$(dirname "$0")"

mkdir -p "$directory"
export VAULT_RAFT_NODE_ID="n$id" VAULT_RAFT_PATH="$directory"
export VAULT_API_ADDR="https://10.87.0.1$id:8200" VAULT_CLUSTER_ADDR="https://10.87.0.1$id:8201"
exec vault server -config vault.hcl
