#!/bin/sh
# Starts MariaDB on a node. Run it as root or as the user `mysql`.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
# The user `mysql` needs access to DIRECTORY, so it must not be in /root.
# Node 1 creates the cluster, and the other nodes copy the data.
set -eu
id=$1 directory=$2 here=$(cd "$(dirname "$0")" && pwd)
if [ "$(id -u)" = 0 ]; then
    # MariaDB should not run as root. Copy the files, because `mysql` may not be able to read them.
    install -d -o mysql "$directory"
    install -o mysql -m 600 "$here/node.sh" "$here/galera.cnf" "$directory"
    cd "$directory"
    exec setpriv --reuid mysql --regid mysql --init-groups sh ./node.sh "$id" "$PWD"
fi
mkdir -p "$directory"
cd "$directory"
directory=$PWD
data=$directory/data begins=
# A server that starts removes the temporary tables of all servers that use the same directory.
export TMPDIR="$directory"

if [ ! -e "$data" ]; then
    mkdir "$data"
    if [ "$id" = 1 ]; then
        begins=--wsrep-new-cluster
        mariadb-install-db --no-defaults --datadir="$data" --skip-test-db \
            --auth-root-authentication-method=socket >/dev/null
        # Users for clients and for the health checks. Only haproxy.cfg needs the last one.
        mariadbd --no-defaults --datadir="$data" --bootstrap <<'SQL'
flush privileges;
create user app@'10.87.0.%' identified by 'change-me-1';
create database app;
grant all on app.* to app@'10.87.0.%';
create user lb@'10.87.0.10' identified by 'change-me-3';
create user haproxy@'10.87.0.10';
SQL
    fi
fi
# After all nodes were stopped, the node that was stopped last starts the cluster again.
if grep -qs "^safe_to_bootstrap: 1" "$data/grastate.dat"; then
    begins=--wsrep-new-cluster
fi
exec mariadbd --defaults-file="$here/galera.cnf" --datadir="$data" \
    --socket="$directory/socket" --pid-file="$directory/pid" \
    --wsrep-node-name="n$id" --wsrep-node-address="10.87.0.1$id" $begins
