# MariaDB. A server that starts again lacks read_only, as by default.
options="--no-defaults --innodb-buffer-pool-size=16M --innodb-log-file-size=8M --innodb-use-native-aio=0 --user=root"
client="mariadb --no-defaults --connect-timeout=2"
sql() { $client -h "$net$1" -u admin -e "$2"; }
point() {
    sql "$1" "stop slave; change master to master_host='$net$2', master_user='admin',
        master_use_gtid=slave_pos, master_connect_retry=1; start slave"
}

start() {
    mariadbd $options --datadir="$PWD/n$n" --tmpdir="$PWD/n$n" --socket=socket --skip-name-resolve \
        --server-id="$n" --log-bin=bin --relay-log=relay --log-slave-updates "$@"
}
join() {
    retry test -e backup
    cp -a backup "n$n"
    retry point "$n" "$other" &
    start --read-only
}
create() {
    [ "$n" = "$other" ] || { join; return; }
    if [ ! -e backup ]; then
        TMPDIR=$PWD mariadb-install-db $options --datadir="$PWD/new" --skip-test-db
        printf '%s;\n' 'flush privileges' 'create database app' 'create table app.t (x serial)' 'create user admin, app, lb' \
            'grant all on *.* to admin' 'grant all on app.* to app' 'grant replica monitor on *.* to lb' |
            mariadbd $options --datadir="$PWD/new" --tmpdir="$PWD" --bootstrap
        mv new backup
    fi
    cp -a backup "n$n" && start
}
stop() { ! ls "n$n"/*.pid || { sql "$n" shutdown && false; }; }
promote() {
    sql "$other" 'set global read_only = on'
    sql "$n" 'stop slave; reset slave all; set global read_only = off'
    point "$other" "$n"
}
answers() { sql "$n" 'select 1'; }
leads() { sql "$n" 'select @@read_only' | grep -qxE '0|OFF'; }
follows() { [ "$(sql "$n" 'show slave status\G' | grep -cE "_Running: Yes|Master_Server_Id: $other")" = 3 ]; }
write() { $client -N -h "$n" -P "$other" -u app -e 'insert into app.t values (); select @@server_id'; }
