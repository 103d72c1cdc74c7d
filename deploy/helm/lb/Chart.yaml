apiVersion: v2
name: lb
description: A write address that follows the leader of a StatefulSet, and a read address for its replicas
type: application
version: 0.9.0
appVersion: "0.9.0"
kubeVersion: ">=1.30.0-0"
keywords: [load-balancer, leader, patroni, postgresql, redis, sentinel]
