# Patroni's API has host names, and PostgreSQL has addresses.
url=patroni://n1.db.test

serve() {
    export PATRONI_RESTAPI_CERTFILE="$here/n$1.crt" PATRONI_RESTAPI_KEYFILE="$here/n$1.key"
    export PATRONI_RESTAPI_CAFILE="$here/ca.crt" PATRONI_RESTAPI_VERIFY_CLIENT=required
    export PATRONI_CTL_CERTFILE="$here/client.crt" PATRONI_CTL_KEYFILE="$here/client.key"
    export PATRONI_RESTAPI_USERNAME=admin PATRONI_RESTAPI_PASSWORD=change-me
    sed 's/$own:8008/n$id.db.test:8008/' "$EXAMPLES/patroni/node.sh" >"node$1.sh"
    exec sh "node$1.sh" "$1" "$here/n$1" "$EXAMPLES/patroni/patroni.yml"
}

is_ready() { :; }

write() {
    psql 'host=db.test port=5000 user=postgres password=change-me-1 connect_timeout=5' -c 'select txid_current()'
}
