#!/bin/sh
# Starts a simulated API server: nginx with TLS and /readyz.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
# Delete DIRECTORY/pages/readyz to make it not ready.
set -eu
id=$1 directory=$2 here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$directory/pages"
cp "$here/nginx.conf" "$directory"
cd "$directory"
echo "{ \"node\": $id }" >pages/version
printf ok >pages/readyz

# One CA for all nodes. With kubeadm, the first host creates it, and you copy it to the others.
(
    flock 9
    [ -e "$here/ca.crt" ] || openssl req -x509 -newkey rsa:2048 -nodes -days 3650 \
        -subj /CN=kubernetes -keyout "$here/ca.key" -out "$here/ca.crt"
) 9>"$here/ca.lock"
openssl req -newkey rsa:2048 -nodes -subj /CN=kube-apiserver -keyout apiserver.key -out apiserver.csr
echo "subjectAltName = IP:10.87.0.1$id, IP:10.87.0.100" >names
openssl x509 -req -in apiserver.csr -days 365 -CA "$here/ca.crt" -CAkey "$here/ca.key" \
    -set_serial "$(date +%s)$id" -extfile names -out apiserver.crt

exec nginx -p "$directory" -c nginx.conf
