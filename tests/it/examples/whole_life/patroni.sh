# The restore creates the database again: the identity changes.
. "$(dirname "$0")/postgresql.sh"
etcd=http://${net}5:2379

store() { etcd --data-dir store --listen-client-urls "$etcd" --advertise-client-urls "$etcd"; }
has_store() { curl -s "$etcd/version" | grep -Eq '"etcdcluster":"3\.[1-9]'; }
start() {
    retry has_store
    install -d -m 700 -o postgres "n$n"
    cat >"n$n/patroni.yml" <<END
scope: ${scope-main}
name: n$n
etcd3: { hosts: "${net}5:2379" }
restapi: { listen: "0.0.0.0:8008", connect_address: "$net$n:8008" }
bootstrap:
  dcs: { ttl: 20, loop_wait: 1, retry_timeout: 9, maximum_lag_on_failover: 1000000000${standby-} }
  initdb: [no-sync]
postgresql:
  listen: "0.0.0.0:5432"
  connect_address: "$net$n:5432"
  data_dir: $PWD/n$n/data
  pgpass: $PWD/n$n/pgpass
  basebackup: [no-sync, checkpoint: fast]
  authentication: { superuser: { username: postgres }, replication: { username: copy, password: copy } }
  parameters: { unix_socket_directories: "", shared_buffers: 8MB, fsync: "off", wal_retrieve_retry_interval: 200 }
  pg_hba: [host all all all trust, host replication all all trust]
END
    as_postgres sh -c "echo \$\$ >n$n/pid; exec patroni n$n/patroni.yml" || :
    rm "n$n/pid"
}
join() { start; }
create() { start; }
reuse() { scope=staging && start; }
mirror() {
    rm -rf "n$n"
    etcdctl --endpoints "$etcd" del --prefix /service/site/
    scope=site standby=", standby_cluster: { host: $net$other, port: 5432 }" && start
}
detach() { leads || { curl -sfm 2 -X PATCH -d '{"standby_cluster": null}' "http://$net$n:8008/config" && false; }; }
upgrade() {
    convert "n$n/data"
    etcdctl --endpoints "$etcd" del --prefix /service/main/
    start
}
# Patroni releases its lock, so the test does not wait for `ttl`. It can hang after it has stopped
# PostgreSQL; then the caller kills it, as systemd would.
stop() {
    [ -e "n$n/pid" ] || return 0
    kill "$(cat "n$n/pid")"
    timeout 20 sh -c "while [ -e n$n/pid ]; do sleep 0.2; done" || [ ! -e "n$n/data/postmaster.pid" ]
}
promote() { :; }
erase() {
    for id in $MEMBERS; do rm -rf "n$id"; done
    etcdctl --endpoints "$etcd" del --prefix /service/main/
}
leads() { curl -sfm 2 "http://$net$n:8008/primary" | grep -Eq '"role": "(primary|master)"'; }
