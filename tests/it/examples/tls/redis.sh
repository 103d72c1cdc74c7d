# Redis and its Sentinels announce host names.
url=rediss://lb@n1.db.test login="--user lb --password-file password"

serve() {
    mkdir "n$1" && cd "n$1"
    for file in redis.conf sentinel.conf; do
        sed 's/^port/tls-port/; s/10.87.0.11/n1.db.test/' "$EXAMPLES/redis-password/$file" >$file
        printf '%s\n' 'port 0' 'tls-replication yes' "tls-ca-cert-file $here/ca.crt" \
            "tls-cert-file $here/n$1.crt" "tls-key-file $here/n$1.key" >>$file
    done
    printf 'sentinel %s-hostnames yes\n' resolve announce >>sentinel.conf
    echo "replica-announce-ip n$1.db.test" >>redis.conf
    [ "$1" = 1 ] || echo 'replicaof n1.db.test 6379' >>redis.conf
    redis-sentinel sentinel.conf &
    exec redis-server redis.conf
}

ask() { timeout 10 redis-cli -e --tls --cacert ca.crt --cert client.crt --key client.key "$@"; }

is_ready() {
    for id in 1 2 3; do
        ask -h n$id.db.test -p 26379 info sentinel | grep slaves=2,sentinels=3
    done
}

write() { ask -h db.test -p 5000 -a change-me-1 set color blue; }
