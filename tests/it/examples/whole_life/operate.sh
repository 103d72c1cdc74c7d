# operate.sh SYSTEM COMMAND NODE [OTHER]: what an operator does with a cluster on the nodes $MEMBERS.
# The working directory has the data of each node. SYSTEM.sh defines the commands.
#
# On the node, until it is stopped:
#   create N FIRST    a new or restored cluster
#   join N LEADER     an empty replica
#   start N           with its old data
#   reuse N           the leader of another cluster
#   mirror N LEADER   a replica that no cluster manager promotes: a copy, or a second site
#   upgrade N         converts the data of a stopped leader, and starts it
#   store N           the store of a cluster manager
# On the client, again after a failure:
#   answers N, leads N, follows N LEADER
#   write HOST PORT   prints the node that has got the write
#   stop N            a clean shutdown; all remaining processes are killed afterwards
#   promote N REPLICA
#   detach N          promotes a mirror beside the leader
#   expel N LEADER    removes a member
#   erase             removes all data, except for a backup
set -eu
system=$1 command=$2 n=$3 other=${4-}
net=10.87.0.1
export no_proxy='*' LC_ALL=C

retry() { until "$@"; do sleep 0.2; done; }
store() { :; }
stop() { :; }
promote() { :; }
expel() { rm -rf "n$n"; }
erase() { for id in $MEMBERS; do rm -rf "n$id"; done; }

. "$(dirname "$0")/$system.sh"
# The caller repeats at once, and the servers need the CPU.
trap '[ $? = 0 ] || sleep 0.2' EXIT
"$command"
