#!/bin/sh
# Starts RabbitMQ on a node. Run it as root or as the user `rabbitmq`.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
# The user `rabbitmq` needs access to DIRECTORY, so it must not be in /root.
set -eu
id=$1 directory=$2 here=$(cd "$(dirname "$0")" && pwd)
if [ "$(id -u)" = 0 ]; then
    # Copy the files, because `rabbitmq` may not be able to read them.
    install -d -o rabbitmq "$directory"
    install -o rabbitmq -m 600 "$here/node.sh" "$here/rabbitmq.conf" "$directory"
    cd "$directory"
    exec setpriv --reuid rabbitmq --regid rabbitmq --init-groups sh ./node.sh "$id" "$PWD"
fi
mkdir -p "$directory"
cd "$directory"
directory=$PWD

# The shared secret of all nodes.
export HOME="$directory"
if [ ! -e "$HOME/.erlang.cookie" ]; then
    (umask 077 && printf change-me-too >"$HOME/.erlang.cookie")
fi
export RABBITMQ_USE_LONGNAME=true RABBITMQ_NODENAME="rabbit@10.87.0.1$id"
export RABBITMQ_CONFIG_FILE="$here/rabbitmq.conf" RABBITMQ_CONF_ENV_FILE=/dev/null
export RABBITMQ_MNESIA_BASE="$directory/mnesia" RABBITMQ_LOG_BASE="$directory" RABBITMQ_LOGS=-
export RABBITMQ_ENABLED_PLUGINS_FILE="$directory/enabled_plugins" RABBITMQ_PID_FILE="$directory/pid"
# Adds the node's name to the server properties, so that clients see which node they reached.
export RABBITMQ_ADVANCED_CONFIG_FILE="$directory/advanced.config"
echo "[{rabbit, [{server_properties, [{node, \"n$id\"}]}]}]." >"$RABBITMQ_ADVANCED_CONFIG_FILE"
exec /usr/lib/rabbitmq/bin/rabbitmq-server
