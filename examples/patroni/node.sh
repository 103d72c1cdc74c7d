#!/bin/sh
# Starts a node with etcd and Patroni, which starts PostgreSQL.
# Run it as root or as the user `postgres`.
#   node.sh ID DIRECTORY [FILE]   ID is 1, 2 or 3; DIRECTORY keeps the node's data;
#                                 FILE replaces patroni.yml
# The user `postgres` needs access to DIRECTORY, so it must not be in /root.
set -eu
# These would replace the settings that Patroni gives to its own connections.
unset PGHOST PGPORT PGUSER PGPASSWORD PGDATABASE
id=$1 directory=$2 settings=$(realpath "${3:-$(dirname "$0")/patroni.yml}")
own=10.87.0.1$id

install -d "$directory"
cd "$directory"
directory=$PWD
# Without --pre-vote (default since etcd 3.5), a returning member causes an election.
# Then Patroni can demote the primary, because it cannot reach etcd.
etcd --pre-vote --name "n$id" --data-dir "$directory/etcd" \
    --listen-client-urls "http://$own:2379" --advertise-client-urls "http://$own:2379" \
    --listen-peer-urls "http://$own:2380" --initial-advertise-peer-urls "http://$own:2380" \
    --initial-cluster n1=http://10.87.0.11:2380,n2=http://10.87.0.12:2380,n3=http://10.87.0.13:2380 &

# Patroni selects etcd's API only once, so the members must first agree on their version.
until curl -s --noproxy '*' "http://$own:2379/version" | grep -Eq '"etcdcluster":"3\.[1-9]'; do
    sleep 0.2
done

# Settings of this node. Common settings are in patroni.yml.
export PATRONI_NAME="n$id"
export PATRONI_RESTAPI_CONNECT_ADDRESS="$own:8008"
export PATRONI_POSTGRESQL_CONNECT_ADDRESS="$own:5432"
export PATRONI_POSTGRESQL_DATA_DIR="$directory/postgres/data"
export PATRONI_POSTGRESQL_PGPASS="$directory/postgres/pgpass"
postgres=$(command -v postgres || ls /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)
PATRONI_POSTGRESQL_BIN_DIR=$(dirname "$(realpath "$postgres")")
export PATRONI_POSTGRESQL_BIN_DIR

# PostgreSQL requires a data directory that other users cannot read.
umask 077
if [ "$(id -u)" = 0 ]; then
    # PostgreSQL does not run as root. Copy the file, because `postgres` may not be able to read it.
    install -d -o postgres postgres
    install -o postgres -m 600 "$settings" postgres/patroni.yml
    exec setpriv --reuid postgres --regid postgres --init-groups \
        env -C "$directory/postgres" patroni patroni.yml
fi
mkdir -p postgres
exec patroni "$settings"
