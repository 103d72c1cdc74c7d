#!/bin/sh
# Starts a ZooKeeper server.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
id=$1 directory=$(realpath -m "$2") here=$(dirname "$0")

mkdir -p "$directory"
echo "$id" >"$directory/myid"
{ cat "$here/zoo.cfg" && echo "dataDir=$directory"; } >"$directory/zoo.cfg"
jars=/usr/share/java
# The options that start with -X suit a small server that starts quickly.
# At the log level `info`, ZooKeeper logs each health check.
# Debian's ZooKeeper needs servlet-api.jar for its AdminServer, where `lb init` finds the members.
exec java -Xmx128m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData \
    -Dorg.slf4j.simpleLogger.log.org.apache.zookeeper.server.NIOServerCnxn=warn \
    -cp $jars/zookeeper.jar:$jars/slf4j-simple.jar:$jars/servlet-api.jar \
    org.apache.zookeeper.server.quorum.QuorumPeerMain "$directory/zoo.cfg"
