# The restore creates the cluster again: the identity changes, and the terms start again.
ask() { curl -sfm 2 "http://$1/v3/$2" -d "$3"; }
status() { ask "$net$n:2379" maintenance/status '{}'; }
control() { etcdctl --endpoints "$net$other:2379" "$@"; }

start() {
    cluster=$(for id in $MEMBERS; do echo "n$id=http://$net$id:2380"; done | paste -sd,)
    etcd --name "n$n" --data-dir "n$n" --initial-cluster "$cluster" --pre-vote --strict-reconfig-check=false \
        --listen-client-urls "http://$net$n:2379" --advertise-client-urls "http://$net$n:2379" \
        --listen-peer-urls "http://$net$n:2380" --initial-advertise-peer-urls "http://$net$n:2380" "$@"
}
create() { start; }
reuse() { MEMBERS=$n && start; }
join() {
    until control member list | grep -q "$net$n:"; do control member add "n$n" --peer-urls "http://$net$n:2380" || :; done
    retry start --initial-cluster-state existing
}
expel() {
    members=$(control member list)
    echo "$members" | grep "$net$n:" | cut -d, -f1 | while read -r id; do control member remove "$id"; done
    rm -rf "n$n"
}
answers() { status; }
leads() { status | grep -qE '"member_id":("[0-9]+").*"leader":\1'; }
follows() { status | grep -q '"leader"'; }
write() {
    member=$(ask "$n:$other" kv/put '{"key":"a2V5"}' | grep -oE '"cluster_id":"[0-9]+","member_id":"[0-9]+"')
    for n in 1 2 3 4; do ! status | grep -q "$member" || echo "$n"; done
}
