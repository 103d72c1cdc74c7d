# Gives a command the host names of the test, in its own mount namespace.
if [ ! -e hosts ]; then
    printf '%s\n' '127.0.0.1 localhost' "127.0.1.1 $(hostname)" '10.87.0.10 db.test' >hosts
    for id in 1 2 3; do echo "10.87.0.1$id n$id.db.test"; done >>hosts
fi
mount --bind hosts /etc/hosts
here=$PWD login=
tls="--ca-file ca.crt --cert-file client.crt --key-file client.key"

create_certificates() {
    request="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    $request -subj /CN=authority -keyout ca.key -out ca.crt
    for name in n1 n2 n3 client; do
        $request -subj /O=lb -keyout $name.key -out $name.crt -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:$name.db.test,DNS:db.test"
    done
    chmod 644 ./*.key
    echo change-me-2 >password
}

run_lb() {
    exec lb run "$url" $tls $login --run-dir "$RUN_DIR" --bpffs "$BPFFS"
}
