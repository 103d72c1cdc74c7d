#!/bin/sh
# Keeps the VIP on the loopback interface, where BIRD finds it, while `lb ready`
# succeeds. Removes it after three failures in a row, so that a restart of the
# agent has no effect.
#   vip-while-ready.sh [SOURCE]
# SOURCE is this balancer's source address towards the servers, if the balancers
# replicate their connections. If this balancer fails, packets for SOURCE reach the other
# balancer, because both also announce the network of the source addresses.

ADDRESSES=10.87.0.100/32
FALL=3
if [ -n "$1" ]; then
    ADDRESSES="$ADDRESSES $1/32 $1/24"
    # Withdraw after the first failure: connections continue on the other balancer, and this
    # balancer must not get them back before it is ready.
    FALL=1
fi
INTERVAL=1

withdraw() {
    for address in $ADDRESSES; do
        ip address delete "$address" dev lo 2>/dev/null
    done
}

trap 'withdraw; exit 0' INT TERM

failures=0
while :; do
    if lb ready >/dev/null; then
        failures=0
        for address in $ADDRESSES; do
            ip address replace "$address" dev lo
        done
    else
        failures=$((failures + 1))
        [ "$failures" -lt "$FALL" ] || withdraw
    fi
    # `wait` can be interrupted by signals, `sleep` cannot.
    sleep "$INTERVAL" &
    wait $!
done
