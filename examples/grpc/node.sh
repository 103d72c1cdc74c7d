#!/bin/sh
# Starts a node of the counter, which keeps its data in memory.
#   node.sh ID        ID is 1, 2 or 3
set -eu
exec /usr/bin/python3 counter.py "10.87.0.1$1" \
    10.87.0.11 \
    10.87.0.12 \
    10.87.0.13
