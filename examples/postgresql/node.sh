#!/bin/sh
# Starts PostgreSQL on a node. Run it as root or as the user `postgres`.
#   node.sh ID DIRECTORY [PRIMARY]    ID is 1 or 2; DIRECTORY keeps the node's data
# The user `postgres` needs access to DIRECTORY, so it must not be in /root.
# A new node becomes the standby of PRIMARY, an address. Without PRIMARY, node 1 becomes
# the primary, and node 2 its standby.
set -eu
id=$1 directory=$2 primary=${3-}
if [ "$(id -u)" = 0 ]; then
    # PostgreSQL does not run as root. Copy this file, because `postgres` may be unable to read it.
    install -d -o postgres "$directory"
    install -o postgres -m 600 "$0" "$directory/node.sh"
    cd "$directory"
    exec setpriv --reuid postgres --regid postgres --init-groups sh ./node.sh "$id" "$PWD" $primary
fi
mkdir -p "$directory"
cd "$directory"
directory=$PWD
postgres=$(command -v postgres || ls /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)
PATH=$(dirname "$(realpath "$postgres")"):$PATH
data=$directory/data

if [ ! -e "$data" ]; then
    if [ "$id" = 1 ] && [ -z "$primary" ]; then
        echo change-me-1 >"$directory/password"
        initdb -D "$data" -U postgres --pwfile "$directory/password" -A scram-sha-256 >/dev/null
        rm "$directory/password"
        # Users for the standby and for the health checks. Only haproxy.cfg needs the last one.
        postgres --single -D "$data" postgres >/dev/null <<'SQL'
create role replicator login replication password 'change-me-2'
create role lb login password 'change-me-3'
create role haproxy login
SQL
        cat >>"$data/pg_hba.conf" <<'HBA'
host postgres haproxy 10.87.0.10/32 trust
host replication replicator 10.87.0.0/24 scram-sha-256
host all all 10.87.0.0/24 scram-sha-256
HBA
    else
        from="host=${primary:-10.87.0.11} user=replicator password=change-me-2"
        until pg_basebackup -D "$data" -R -c fast -d "$from"; do
            rm -rf "$data"
            sleep 0.5
        done
    fi
fi
exec postgres -D "$data" -c listen_addresses='*' -c unix_socket_directories="$directory"
