#!/bin/sh
# Starts MySQL or MariaDB on a node. Run it as root.
#   node.sh ID DIRECTORY [PRIMARY]    ID is 1 or 2; DIRECTORY keeps the node's data
# The user `mysql` needs access to DIRECTORY, so it must not be in /root.
# The node becomes a replica of PRIMARY, an address. Without PRIMARY, a new node 1 becomes the
# primary, and a new node 2 its replica. The variable MYSQLD is mysqld or mariadbd.
set -eu
id=$1 directory=$2 primary=${3-} here=$(cd "$(dirname "$0")" && pwd)
mysqld=${MYSQLD:-mysqld}
install -d -o mysql "$directory"
cd "$directory"
data=$PWD/data socket=$PWD/socket
# A server that starts removes the temporary tables of all servers that use the same directory.
export TMPDIR="$PWD"

if "$mysqld" --version | grep -q MariaDB; then
    client=mariadb
    create_data() {
        mariadb-install-db --defaults-file="$here/my.cnf" --datadir="$data" --skip-log-bin \
            --skip-test-db --auth-root-authentication-method=socket >/dev/null
    }
    grants="GRANT REPLICA MONITOR ON *.* TO lb@'10.87.0.10';"
    follow="CHANGE MASTER TO MASTER_HOST = '${primary:-10.87.0.11}', MASTER_CONNECT_RETRY = 1,
        MASTER_USER = 'replicator', MASTER_PASSWORD = 'change-me-2', MASTER_USE_GTID = current_pos;"
else
    client=mysql
    create_data() {
        "$mysqld" --defaults-file="$here/my.cnf" --datadir="$data" --initialize-insecure
    }
    # As in MariaDB, only the system's root can log in as root.
    grants="GRANT REPLICATION CLIENT ON *.* TO lb@'10.87.0.10';
        GRANT SELECT ON performance_schema.replication_group_members TO lb@'10.87.0.10';
        GRANT SELECT ON performance_schema.replication_group_member_stats TO lb@'10.87.0.10';
        ALTER USER root@localhost IDENTIFIED WITH auth_socket;"
    follow="CHANGE REPLICATION SOURCE TO SOURCE_HOST = '${primary:-10.87.0.11}', SOURCE_SSL = 1,
        SOURCE_USER = 'replicator', SOURCE_PASSWORD = 'change-me-2', SOURCE_AUTO_POSITION = 1,
        SOURCE_CONNECT_RETRY = 1, SOURCE_RETRY_COUNT = 86400;"
    plugin=--plugin-load-add=auth_socket.so
fi

# Runs the statements as soon as the server has started.
run_sql() {
    until "$client" --no-defaults -S "$socket" -u root -e 'DO 1' 2>/dev/null; do
        kill -0 $$ || exit
        sleep 0.2
    done
    echo "$1" | "$client" --no-defaults -S "$socket" -u root
}

is_new=
if [ ! -e "$data" ]; then
    create_data
    is_new=1
fi
if [ -n "$is_new" ] && [ "$id" = 1 ] && [ -z "$primary" ]; then
    # Users for the replica, for clients and for the health checks.
    run_sql "CREATE USER replicator@'10.87.0.%' IDENTIFIED BY 'change-me-2';
        GRANT REPLICATION SLAVE ON *.* TO replicator@'10.87.0.%';
        CREATE DATABASE app;
        CREATE USER app@'10.87.0.%' IDENTIFIED BY 'change-me-1';
        GRANT ALL ON app.* TO app@'10.87.0.%';
        CREATE USER lb@'10.87.0.10' IDENTIFIED BY 'change-me-3';
        $grants
        SET GLOBAL read_only = OFF;" &
elif [ -n "$is_new$primary" ]; then
    run_sql "STOP REPLICA; $follow START REPLICA;" &
fi
exec "$mysqld" --defaults-file="$here/my.cnf" --datadir="$data" --socket="$socket" \
    --pid-file="$PWD/pid" --server-id="$id" --report-host="10.87.0.1$id" ${plugin-}
