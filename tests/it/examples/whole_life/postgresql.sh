# The restore uses a backup: the identity stays, and the timeline falls.
postgres=$(command -v postgres || ls /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)
bin=$(dirname "$(realpath "$postgres")")
PATH=$bin:$PATH
export PGUSER=postgres PGCONNECT_TIMEOUT=2
as_postgres() { setpriv --reuid postgres --regid postgres --clear-groups "$@"; }
sql() { psql -XAtq -h "$net$1" -c "$2"; }
empty() { rm -rf "$1" && install -d -m 700 -o postgres "$1"; }

initialize() {
    empty "$1"
    as_postgres initdb -N -A trust -D "$1"
    printf 'host %s all all trust\n' all replication >"$1/pg_hba.conf"
    echo 'create role lb login in role pg_monitor' | as_postgres postgres --single -F -D "$1" postgres
}
start() {
    as_postgres postgres -D "n$n" -h '*' -k '' -F -B 8MB --wal_keep_size=128MB --wal_retrieve_retry_interval=200ms
}
copy() { empty "n$n" && as_postgres pg_basebackup -N -R -c fast -h "$net$other" -D "n$n"; }
join() { retry copy && start; }
create() {
    [ "$n" = "$other" ] || { join; return; }
    [ -e backup ] || initialize backup
    cp -a backup "n$n" && start
}
reuse() { initialize "n$n" && start; }
mirror() { join; }
detach() { leads || { sql "$n" 'select pg_promote()' && leads; }; }
# The same version on both sides: the identity changes all the same.
convert() {
    mv "$1" "$1.old"
    empty "$1" && as_postgres initdb -N -A trust -D "$1"
    empty upgrade && chmod 755 upgrade
    cp "$1.old/pg_hba.conf" "upgrade/hba" && cp "$1/pg_hba.conf" "$1.old"
    (cd upgrade && as_postgres pg_upgrade -N -k -b "$bin" -B "$bin" -d "../$1.old" -D "../$1" -o -F -O -F)
    cat upgrade/hba >"$1/pg_hba.conf"
}
upgrade() {
    convert "n$n"
    start
}
stop() { as_postgres pg_ctl -D "n$n" stop; }
promote() {
    # The other replica may have stopped later, with more data.
    leads || { point "$n" "$other" && [ "$(sql "$n" "select $replayed >= '$(sql "$other" "select $replayed")'")" = t ]; } || return
    leads || sql "$n" 'select pg_promote()'
    point "$other" "$n"
}
replayed='pg_last_wal_replay_lsn()'
point() {
    sql "$1" "alter system set primary_conninfo = 'host=$net$2 user=postgres'"
    sql "$1" 'select pg_reload_conf()'
}
answers() { sql "$n" 'select 1'; }
leads() { [ "$(sql "$n" 'select pg_is_in_recovery()')" = f ]; }
follows() { [ "$(sql "$n" "select sender_host from pg_stat_wal_receiver where status = 'streaming'")" = "$net$other" ]; }
write() {
    psql -XAtq -h "$n" -p "$other" -c 'create table if not exists t (x int);
        insert into t values (1) returning right(host(inet_server_addr()), 1)'
}
