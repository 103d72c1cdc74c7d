# The restore has fresh files for the Sentinels, as in a container: their epoch starts again.
ask() { timeout 2 redis-cli -h "$net$n" "$@"; }

start() {
    cd "n$n"
    redis-sentinel sentinel.conf &
    redis-server redis.conf
}
create() {
    mkdir "n$n"
    printf '%s\n' 'protected-mode no' 'appendonly yes' 'repl-diskless-sync-delay 0' "dbfilename $n" >"n$n/redis.conf"
    [ "$n" = "$other" ] || echo "replicaof $net$other 6379" >>"n$n/redis.conf"
    {
        printf '%s\n' 'protected-mode no' "sentinel myid $(printf %040d "$n")" "sentinel monitor main $net$other 6379 2" \
            'sentinel down-after-milliseconds main 3000' 'sentinel failover-timeout main 4000'
        for id in $MEMBERS; do [ "$id" = "$other" ] || echo "sentinel known-replica main $net$id 6379"; done
    } >"n$n/sentinel.conf"
    start
}
join() { create; }
# After a full stop, the Sentinels may not promote a replica that has never reached its primary.
promote() {
    ask info replication | grep -q master_link_down_since_seconds:-1 || { answers; return; }
    timeout 2 redis-cli -h "$net$other" ping
    for id in "$n" "$other"; do
        printf '%s\n' 'sentinel remove main' "sentinel monitor main $net$n 6379 2" | redis-cli -h "$net$id" -p 26379
    done
    redis-cli -h "$net$other" replicaof "$net$n" 6379
    ask replicaof no one
}
answers() { ask ping; }
leads() { ask role | grep -q master; }
follows() {
    [ "$(ask role | grep -cxE "connected|$net$other")" = 2 ]
    ask -p 26379 info sentinel | grep -qE "status=ok,address=$net$other.*sentinels=[2-9]"
}
write() {
    printf '%s\n' 'set key value' 'config get dbfilename' | timeout 2 redis-cli -h "$n" -p "$other" | tr -d '\n' |
        sed -n 's/^OKdbfilename//p'
}
