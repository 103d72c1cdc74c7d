#!/bin/sh
# Starts MySQL on a node, and joins the group. Run it as root.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
# The user `mysql` needs access to DIRECTORY, so it must not be in /root.
# A new node 1 creates the group, and the other nodes copy the data.
set -eu
id=$1 directory=$2 here=$(cd "$(dirname "$0")" && pwd)
install -d -o mysql "$directory"
cd "$directory"
data=$PWD/data socket=$PWD/socket
join="START GROUP_REPLICATION USER = 'replicator', PASSWORD = 'change-me-2';"

# Repeats a command until it succeeds, or until the server has exited.
repeat() {
    until "$@" 2>/dev/null; do
        kill -0 $$ || exit
        sleep 0.2
    done
}
run_sql() {
    echo "$1" | mysql --no-defaults -S "$socket" -u root
}
create_group() {
    repeat run_sql 'DO 1'
    # Users for the members, for clients and for the health checks. Only the system's root can log
    # in as root.
    run_sql "CREATE USER replicator@'10.87.0.%' IDENTIFIED BY 'change-me-2';
        GRANT REPLICATION SLAVE, CONNECTION_ADMIN ON *.* TO replicator@'10.87.0.%';
        GRANT SELECT ON performance_schema.replication_group_members TO replicator@'10.87.0.%';
        CREATE DATABASE app;
        CREATE USER app@'10.87.0.%' IDENTIFIED BY 'change-me-1';
        GRANT ALL ON app.* TO app@'10.87.0.%';
        CREATE USER lb@'10.87.0.10' IDENTIFIED BY 'change-me-3';
        GRANT REPLICATION CLIENT ON *.* TO lb@'10.87.0.10';
        GRANT SELECT ON performance_schema.replication_group_members TO lb@'10.87.0.10';
        GRANT SELECT ON performance_schema.replication_group_member_stats TO lb@'10.87.0.10';
        ALTER USER root@localhost IDENTIFIED WITH auth_socket;
        SET GLOBAL group_replication_bootstrap_group = ON;
        $join
        SET GLOBAL group_replication_bootstrap_group = OFF;"
}
# Returns true if another node is an online member. Without one, an attempt to join takes a minute.
has_group() {
    for other in 1 2 3; do
        [ "$other" = "$id" ] && continue
        MYSQL_PWD=change-me-2 mysql --no-defaults -h "10.87.0.1$other" -u replicator \
            --connect-timeout=1 -e "SELECT MEMBER_STATE FROM performance_schema.replication_group_members" |
            grep -q ONLINE && return
    done
    return 1
}
join_group() {
    repeat has_group
    repeat run_sql "$join"
}

start=join_group
if [ ! -e "$data" ]; then
    mysqld --defaults-file="$here/my.cnf" --datadir="$data" --initialize-insecure
    [ "$id" = 1 ] && start=create_group
fi
$start &
exec mysqld --defaults-file="$here/my.cnf" --datadir="$data" --socket="$socket" \
    --pid-file="$PWD/pid" --server-id="$id" --report-host="10.87.0.1$id" \
    --group-replication-local-address="10.87.0.1$id:33061"
