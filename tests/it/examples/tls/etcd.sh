# etcd with client certificates and users.
url=etcd://n1.db.test

serve() {
    exec etcd --name "n$1" --data-dir "n$1" --pre-vote --bcrypt-cost 4 \
        --cert-file "n$1.crt" --key-file "n$1.key" --trusted-ca-file ca.crt --client-cert-auth \
        --listen-client-urls https://0.0.0.0:2379 \
        --advertise-client-urls "https://127.0.0.1:2379,https://n$1.db.test:2379" \
        --listen-peer-urls "http://10.87.0.1$1:2380" --initial-advertise-peer-urls "http://10.87.0.1$1:2380" \
        --initial-cluster n1=http://10.87.0.11:2380,n2=http://10.87.0.12:2380,n3=http://10.87.0.13:2380
}

ask() {
    env -u HTTPS_PROXY -u https_proxy etcdctl --endpoints https://db.test:5000 --user root:change-me \
        --cacert ca.crt --cert client.crt --key client.key "$@"
}

is_ready() {
    ask user get root || ask user add root:change-me
    ask auth enable
}

write() { ask put color blue; }
