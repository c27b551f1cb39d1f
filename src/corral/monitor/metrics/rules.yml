# Alert rules for corral. `corral metrics rules` prints them; docs/guide/monitoring.md describes their use.
# `severity` is page for what needs a person now, and ticket for what can wait until the next working day.
groups:
  - name: corral
    rules:
      - alert: CorralDown
        expr: corral_up == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: corrald on {{ $labels.instance }} does not answer
          description: "The other nodes fence this node. See its log: journalctl -u corrald"

      - alert: CorralMetricsMissing
        expr: up{job="corral"} == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has no metrics of corral"
          description: "The machine is off, or `corral metrics` does not run there: systemctl status corral-metrics"

      - alert: CorralNodeMissing
        expr: max by (cluster) ((corral_nodes - corral_members) * on (job, instance) group_left (cluster) corral_node_info) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} of the nodes of cluster {{ $labels.cluster }} are not members"
          description: "`corral status` on any member names them."

      - alert: CorralNoQuorum
        expr: corral_quorate == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no quorum, so its locks and files wait"
          description: "`corral status` on this node names the missing nodes."

      - alert: CorralFencingWaits
        expr: max by (cluster) (corral_fence_victims * on (job, instance) group_left (cluster) corral_node_info) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} failed nodes of cluster {{ $labels.cluster }} are not fenced yet, so services wait"
          description: "`corral status` on any member describes the next step."

      - alert: CorralFencingMayFail
        expr: corral_fence_problems > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} may be unable to fence a failed node"
          description: "`corral status` on this node names the agent, or the node with another [fence] table."

      - alert: CorralFencingFails
        expr: increase(corral_fence_failures_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} failed to fence a node"
          description: "`corral fence status` has the error, and `corral fence check` tests the devices."

      - alert: CorralNodeFenced
        expr: max by (cluster) (increase(corral_nodes_fenced_total[15m]) * on (job, instance) group_left (cluster) corral_node_info) > 0
        labels: {severity: ticket}
        annotations:
          summary: "A node of cluster {{ $labels.cluster }} was fenced"
          description: "`corral fence status` names it."

      - alert: CorralWaits
        expr: corral_waiting == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} waits"
          description: "`corral status` on this node names the cause and the next step."

      - alert: CorralLinkDown
        expr: corral_link_up == 0 and on (job, instance) corral_members == corral_nodes
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} receives no heartbeats of {{ $labels.peer }}, although both are members"
          description: "`corral cman status` names the cause."

      - alert: CorralLeaseLapsed
        expr: increase(corral_lease_lapses_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Services of {{ $labels.instance }} were suspended, because its lease was not renewed in time"
          description: "The network, the machine or too many missing nodes can cause this: corral cman history"

      - alert: CorralEviction
        expr: increase(corral_evictions_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "corrald on {{ $labels.instance }} has ended a mount, the lock service or a program"
          description: "`corral cman history` names the process and the reason."

      - alert: CorralMountDead
        expr: corral_mount_up == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Programs get errors at {{ $labels.mountpoint }} on {{ $labels.instance }}"
          description: "`corral status` on this node has the command that mounts it again."

      - alert: CorralFilesystemDamaged
        expr: corral_filesystem_withdrawn == 1 or increase(corral_filesystem_damaged_blocks_total[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: "Filesystem {{ $labels.filesystem }} has an error on {{ $labels.instance }}"
          description: "Unmount it on every node and run `corral gfs fsck`."

      - alert: CorralStorageRefused
        expr: corral_storage_refused == 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The fence devices do not let {{ $labels.instance }} use the shared storage"
          description: "`corral fence status` has the error."

      - alert: CorralStalls
        expr: increase(corral_event_loop_stalls_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.process }} on {{ $labels.instance }} stood still for over 0.25 s"
          description: "The machine is overloaded or was paused. After `detect`, the other nodes fence it."
