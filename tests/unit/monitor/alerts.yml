# The tests of src/corral/monitor/metrics/rules.yml: test_metrics.py runs them with promtool. Two nodes, a and b, have one trouble at a time.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster, and one that has just lost a node
    interval: 1m
    input_series:
      - {series: 'up{job="corral",instance="a"}', values: 1x60}
      - {series: 'corral_up{job="corral",instance="a"}', values: 1x60}
      - {series: 'corral_node_info{job="corral",instance="a",cluster="home",node="alpha"}', values: 1x60}
      - {series: 'corral_node_info{job="corral",instance="b",cluster="home",node="beta"}', values: 1x60}
      - {series: 'corral_nodes{job="corral",instance="a"}', values: 3x60}
      - {series: 'corral_nodes{job="corral",instance="b"}', values: 3x60}
      - {series: 'corral_members{job="corral",instance="a"}', values: 3x30 2x30}
      - {series: 'corral_members{job="corral",instance="b"}', values: 3x30 2x30}
      - {series: 'corral_quorate{job="corral",instance="a"}', values: 1x60}
      - {series: 'corral_waiting{job="corral",instance="a"}', values: 0x30 1x30}
      - {series: 'corral_link_up{job="corral",instance="a",peer="gamma"}', values: 1x30 0x30}
      - {series: 'corral_fence_victims{job="corral",instance="a"}', values: 0x30 1x30}
      - {series: 'corral_nodes_fenced_total{job="corral",instance="a"}', values: 0x40 1x20}
      - {series: 'corral_nodes_fenced_total{job="corral",instance="b"}', values: 0x40 1x20}
      - {series: 'corral_cluster_guest_restart_timestamp_seconds{job="corral",instance="a",guest="web"}', values: _x40 2400x20}
      - {series: 'corral_cluster_guest_restart_timestamp_seconds{job="corral",instance="b",guest="web"}', values: _x40 2400x20}
    alert_rule_test:
      - {eval_time: 29m, alertname: CorralGuestRestarted}
      - {eval_time: 59m, alertname: CorralGuestRestarted}
      - eval_time: 45m
        alertname: CorralGuestRestarted
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, guest: web}
            exp_annotations:
              summary: The guest web of cluster home was restarted
              description: "`corral guest list --json` has the cause."
      - {eval_time: 29m, alertname: CorralNodeMissing}
      - {eval_time: 29m, alertname: CorralFencingWaits}
      - {eval_time: 29m, alertname: CorralWaits}
      - {eval_time: 29m, alertname: CorralNodeFenced}
      - {eval_time: 59m, alertname: CorralLinkDown}
      - {eval_time: 59m, alertname: CorralNoQuorum}
      - {eval_time: 59m, alertname: CorralDown}
      - eval_time: 33m
        alertname: CorralNodeMissing
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home}
            exp_annotations:
              summary: 1 of the nodes of cluster home are not members
              description: "`corral status` on any member names them."
      - eval_time: 34m
        alertname: CorralFencingWaits
        exp_alerts:
          - exp_labels: {severity: page, cluster: home}
            exp_annotations:
              summary: 1 failed nodes of cluster home are not fenced yet, so services wait
              description: "`corral status` on any member describes the next step."
      - eval_time: 45m
        alertname: CorralNodeFenced
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home}
            exp_annotations:
              summary: A node of cluster home was fenced
              description: "`corral fence status` names it."
      - eval_time: 40m
        alertname: CorralWaits
        exp_alerts:
          - exp_labels: {severity: ticket, job: corral, instance: a}
            exp_annotations:
              summary: a waits
              description: "`corral status` on this node names the cause and the next step."

  - interval: 1m
    input_series:
      - {series: 'corral_up{job="corral",instance="a"}', values: 1x10 0x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralDown}
      - eval_time: 28m
        alertname: CorralDown
        exp_alerts:
          - exp_labels: {severity: page, instance: a, job: corral}
            exp_annotations:
              summary: "corrald on a does not answer"
              description: "The other nodes fence this node. See its log: journalctl -u corrald"

  - interval: 1m
    input_series:
      - {series: 'up{job="corral",instance="a"}', values: 1x10 0x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralMetricsMissing}
      - eval_time: 28m
        alertname: CorralMetricsMissing
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, job: corral}
            exp_annotations:
              summary: "a has no metrics of corral"
              description: "The machine is off, or `corral metrics` does not run there: systemctl status corral-metrics"

  - interval: 1m
    input_series:
      - {series: 'corral_quorate{job="corral",instance="a"}', values: 1x10 0x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralNoQuorum}
      - eval_time: 28m
        alertname: CorralNoQuorum
        exp_alerts:
          - exp_labels: {severity: page, instance: a, job: corral}
            exp_annotations:
              summary: "a has no quorum, so its locks and files wait"
              description: "`corral status` on this node names the missing nodes."

  - interval: 1m
    input_series:
      - {series: 'corral_fence_failures_total{job="corral",instance="a"}', values: 0x20 1x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralFencingFails}
      - eval_time: 28m
        alertname: CorralFencingFails
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, job: corral}
            exp_annotations:
              summary: "a failed to fence a node"
              description: "`corral fence status` has the error, and `corral fence check` tests the devices."

  - interval: 1m
    input_series:
      - {series: 'corral_link_up{job="corral",instance="a",peer="beta"}', values: 1x10 0x30}
      - {series: 'corral_members{job="corral",instance="a"}', values: 3x40}
      - {series: 'corral_nodes{job="corral",instance="a"}', values: 3x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralLinkDown}
      - eval_time: 28m
        alertname: CorralLinkDown
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, job: corral, peer: beta}
            exp_annotations:
              summary: "a receives no heartbeats of beta, although both are members"
              description: "`corral cman status` names the cause."

  - interval: 1m
    input_series:
      - {series: 'corral_lease_lapses_total{job="corral",instance="a"}', values: 0x20 1x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralLeaseLapsed}
      - eval_time: 28m
        alertname: CorralLeaseLapsed
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, job: corral}
            exp_annotations:
              summary: "Services of a were suspended, because its lease was not renewed in time"
              description: "The network, the machine or too many missing nodes can cause this: corral cman history"

  - interval: 1m
    input_series:
      - {series: 'corral_evictions_total{job="corral",instance="a"}', values: 0x20 1x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralEviction}
      - eval_time: 28m
        alertname: CorralEviction
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, job: corral}
            exp_annotations:
              summary: "corrald on a has ended a mount, the lock service or a program"
              description: "`corral cman history` names the process and the reason."

  - interval: 1m
    input_series:
      - {series: 'corral_filesystem_damaged_blocks_total{job="corral",instance="a",filesystem="data",mountpoint="/srv/data"}', values: 0x20 1x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralFilesystemDamaged}
      - eval_time: 28m
        alertname: CorralFilesystemDamaged
        exp_alerts:
          - exp_labels: {severity: page, instance: a, job: corral, filesystem: data, mountpoint: /srv/data}
            exp_annotations:
              summary: "Filesystem data has an error on a"
              description: "Unmount it on every node and run `corral gfs fsck`."

  - interval: 1m
    input_series:
      - {series: 'corral_event_loop_stalls_total{job="corral",instance="a",process="corrald"}', values: 0x20 1x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralStalls}
      - eval_time: 28m
        alertname: CorralStalls
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, job: corral, process: corrald}
            exp_annotations:
              summary: "corrald on a stalled for over 0.25 s"
              description: "The machine is overloaded or was paused. After `detect`, the other nodes fence it."

  - name: each check of the health, which two nodes report from minute 10 on
    interval: 1m
    input_series:
      - {series: 'corral_node_info{job="corral",instance="a",cluster="home",node="alpha"}', values: 1x80}
      - {series: 'corral_node_info{job="corral",instance="b",cluster="home",node="beta"}', values: 1x80}
      - {series: 'corral_health_check{job="corral",instance="b",code="MOUNT_DEAD",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CORRALD_UNREACHABLE",severity="unknown"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NO_QUORUM",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="FENCE_BLOCKED",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NODE_FAILED",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="STORAGE_REFUSED",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="PORT_CLOSED",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="FILESYSTEM_DAMAGED",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="MOUNT_DEAD",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="MOUNT_WITHDRAWN",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="DISK_SILENT",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="MOUNT_NOT_ANSWERING",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="DEADLOCK",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="FILESYSTEM_FULL",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CERTIFICATE_ENDED",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NODE_NOT_KNOWN",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NODE_STOPPED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NODE_ABSENT",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NODE_NOT_JOINED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="QUORUM_AT_RISK",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="SUSPENDED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="MOUNT_RESTARTING",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="PROGRAMS_BARRED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="LOOP_DEVICE_DEAD",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="MOUNT_MISSING",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="FENCE_MAY_FAIL",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CONFIG_DIFFERS",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CONFIG_OUTDATED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CONFIG_NOT_APPLIED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="FILESYSTEM_FROZEN",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="LONG_WAIT",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="FILESYSTEM_NEARLY_FULL",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="DIRECT_IO_SLOW",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="SYNC_IMPAIRED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="KERNEL_LACKS_LOCK",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CHANGES_LOST",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="MAPPED_WRITES_LOST",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CLONES_TAKE_TURNS",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="DISCARD_FAILED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="TRIM_FAILED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="PATH_LOST",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="LUN_SLOW",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="QUOTA_NEARLY_FULL",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_HOOK_FAILS",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_DOWN",severity="error"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_HOST_UNFIT",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_STATES_UNKNOWN",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_NOT_PROTECTED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_MEMORY_LOW",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_CANNOT_START",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_CANNOT_MIGRATE",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_MISPLACED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_EDIT_KEPT",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_SNAPSHOT_FAILED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_MOVE_UNFINISHED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_REPLICA_LATE",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="GUEST_REPLICA_DOUBTED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NOTICE_FAILED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="MTU_DIFFERS",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="LINK_LOSES_PACKETS",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="LINK_DROPS_LARGE_PACKETS",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CLOCK_DIFFERS",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="PORT_OUTSIDE_RANGE",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="LINK_DOWN",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="FILESYSTEM_CAN_GROW",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="SCRUB_FOUND_BAD_BLOCKS",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="SCRUB_OVERDUE",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="STATE_DISK_LOW",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="STATE_NOT_WRITABLE",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="DATASTORE_STOPPED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="PROXMOX_STORAGE_UNSAFE",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="PROXMOX_STORAGE_LOST",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NOT_COMPILED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="TRUST_OUTDATED",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="CERTIFICATE_ENDS_SOON",severity="warning"}', values: 0x10 1x70}
      - {series: 'corral_health_check{job="corral",instance="a",code="NOT_CHECKED",severity="warning"}', values: 0x10 1x70}
    alert_rule_test:
      - eval_time: 75m
        alertname: CorralDown
        exp_alerts:
          - exp_labels: {severity: page, instance: a, job: corral}
            exp_annotations:
              summary: "corrald on a does not answer"
              description: "The other nodes fence this node. See its log: journalctl -u corrald"
      - eval_time: 75m
        alertname: CorralNoQuorum
        exp_alerts:
          - exp_labels: {severity: page, instance: a, job: corral}
            exp_annotations:
              summary: "a has no quorum, so its locks and files wait"
              description: "`corral status` on this node names the missing nodes."
      - {eval_time: 11m, alertname: CorralFenceBlocked}
      - eval_time: 75m
        alertname: CorralFenceBlocked
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: FENCE_BLOCKED}
            exp_annotations:
              summary: A failed node of cluster home cannot be fenced without an operator
              description: &health "`corral health` on any member has the cause and the next step."
      - {eval_time: 11m, alertname: CorralNodeFailed}
      - eval_time: 75m
        alertname: CorralNodeFailed
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: NODE_FAILED}
            exp_annotations:
              summary: A node of cluster home has failed
              description: *health
      - {eval_time: 11m, alertname: CorralStorageRefused}
      - eval_time: 75m
        alertname: CorralStorageRefused
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: STORAGE_REFUSED}
            exp_annotations:
              summary: The fence devices bar a node of cluster home from the shared storage
              description: *health
      - {eval_time: 11m, alertname: CorralPortClosed}
      - eval_time: 75m
        alertname: CorralPortClosed
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: PORT_CLOSED}
            exp_annotations:
              summary: A closed port keeps a mount or a lock service of cluster home from joining
              description: *health
      - {eval_time: 11m, alertname: CorralMountDead}
      - eval_time: 75m
        alertname: CorralMountDead
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: MOUNT_DEAD}
            exp_annotations:
              summary: Programs get errors at a dead mount of cluster home
              description: *health
      - {eval_time: 11m, alertname: CorralFilesystemNeedsCheck}
      - eval_time: 75m
        alertname: CorralFilesystemNeedsCheck
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: FILESYSTEM_DAMAGED}
            exp_annotations:
              summary: A mount of cluster home has read damaged blocks
              description: *health
      - {eval_time: 11m, alertname: CorralMountWithdrawn}
      - eval_time: 75m
        alertname: CorralMountWithdrawn
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: MOUNT_WITHDRAWN}
            exp_annotations:
              summary: A mount of cluster home has given up, and programs get errors there
              description: *health
      - {eval_time: 11m, alertname: CorralDiskSilent}
      - eval_time: 75m
        alertname: CorralDiskSilent
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: DISK_SILENT}
            exp_annotations:
              summary: A shared disk of cluster home does not answer
              description: *health
      - {eval_time: 11m, alertname: CorralMountNotAnswering}
      - eval_time: 75m
        alertname: CorralMountNotAnswering
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: MOUNT_NOT_ANSWERING}
            exp_annotations:
              summary: A mount of cluster home does not answer
              description: *health
      - {eval_time: 11m, alertname: CorralDeadlock}
      - eval_time: 75m
        alertname: CorralDeadlock
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: DEADLOCK}
            exp_annotations:
              summary: Programs of cluster home are in a deadlock
              description: *health
      - {eval_time: 11m, alertname: CorralFilesystemFull}
      - eval_time: 75m
        alertname: CorralFilesystemFull
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: FILESYSTEM_FULL}
            exp_annotations:
              summary: A filesystem of cluster home is full
              description: *health
      - {eval_time: 11m, alertname: CorralCertificateEnded}
      - eval_time: 75m
        alertname: CorralCertificateEnded
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: CERTIFICATE_ENDED}
            exp_annotations:
              summary: A certificate of cluster home has ended
              description: *health
      - {eval_time: 11m, alertname: CorralNodeNotKnown}
      - eval_time: 75m
        alertname: CorralNodeNotKnown
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: NODE_NOT_KNOWN}
            exp_annotations:
              summary: A member of cluster home does not report its state
              description: *health
      - {eval_time: 11m, alertname: CorralNodeStopped}
      - eval_time: 75m
        alertname: CorralNodeStopped
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: NODE_STOPPED}
            exp_annotations:
              summary: A node of cluster home was stopped and has not been started again
              description: *health
      - {eval_time: 11m, alertname: CorralNodeNotJoined}
      - eval_time: 75m
        alertname: CorralNodeNotJoined
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: NODE_NOT_JOINED}
            exp_annotations:
              summary: A node was added to cluster home and has not joined
              description: *health
      - {eval_time: 11m, alertname: CorralQuorumAtRisk}
      - eval_time: 75m
        alertname: CorralQuorumAtRisk
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: QUORUM_AT_RISK}
            exp_annotations:
              summary: No further node of cluster home may fail during a maintenance
              description: *health
      - {eval_time: 11m, alertname: CorralNodeAbsent}
      - eval_time: 75m
        alertname: CorralNodeAbsent
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: NODE_ABSENT}
            exp_annotations:
              summary: A node of cluster home is absent for an unknown reason
              description: *health
      - {eval_time: 11m, alertname: CorralSuspended}
      - eval_time: 75m
        alertname: CorralSuspended
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: SUSPENDED}
            exp_annotations:
              summary: Services of cluster home are suspended
              description: *health
      - {eval_time: 10m, alertname: CorralMountRestarting}
      - eval_time: 75m
        alertname: CorralMountRestarting
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: MOUNT_RESTARTING}
            exp_annotations:
              summary: A mount of cluster home does not come back from its restart, and will lose its locks
              description: "`corral health` on that node has the cause and the next step."
      - {eval_time: 11m, alertname: CorralProgramsBarred}
      - eval_time: 75m
        alertname: CorralProgramsBarred
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: PROGRAMS_BARRED}
            exp_annotations:
              summary: Programs of cluster home get errors since a mount has failed, and need a new start
              description: *health
      - {eval_time: 11m, alertname: CorralLoopDeviceDead}
      - eval_time: 75m
        alertname: CorralLoopDeviceDead
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: LOOP_DEVICE_DEAD}
            exp_annotations:
              summary: A loop device in cluster home gives errors since a mount has failed
              description: *health
      - {eval_time: 11m, alertname: CorralMountMissing}
      - eval_time: 75m
        alertname: CorralMountMissing
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: MOUNT_MISSING}
            exp_annotations:
              summary: A node of cluster home lacks a mount of its /etc/fstab
              description: *health
      - {eval_time: 11m, alertname: CorralFencingMayFail}
      - eval_time: 75m
        alertname: CorralFencingMayFail
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: FENCE_MAY_FAIL}
            exp_annotations:
              summary: A node of cluster home may be unable to fence a failed node
              description: *health
      - {eval_time: 11m, alertname: CorralConfigDiffers}
      - eval_time: 75m
        alertname: CorralConfigDiffers
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: CONFIG_DIFFERS}
            exp_annotations:
              summary: The nodes of cluster home have different configurations
              description: *health
      - {eval_time: 11m, alertname: CorralConfigOutdated}
      - eval_time: 75m
        alertname: CorralConfigOutdated
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: CONFIG_OUTDATED}
            exp_annotations:
              summary: A node of cluster home has an older configuration
              description: *health
      - {eval_time: 11m, alertname: CorralConfigNotApplied}
      - eval_time: 75m
        alertname: CorralConfigNotApplied
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: CONFIG_NOT_APPLIED}
            exp_annotations:
              summary: A cluster.toml of cluster home is not in effect
              description: *health
      - {eval_time: 11m, alertname: CorralLongWait}
      - eval_time: 75m
        alertname: CorralLongWait
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: LONG_WAIT}
            exp_annotations:
              summary: Programs of cluster home wait for a lock, the disk or a recovery
              description: *health
      - {eval_time: 11m, alertname: CorralFilesystemFrozen}
      - eval_time: 75m
        alertname: CorralFilesystemFrozen
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: FILESYSTEM_FROZEN}
            exp_annotations:
              summary: A filesystem of cluster home is frozen, and writes to it wait
              description: *health
      - {eval_time: 11m, alertname: CorralFilesystemNearlyFull}
      - eval_time: 75m
        alertname: CorralFilesystemNearlyFull
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: FILESYSTEM_NEARLY_FULL}
            exp_annotations:
              summary: A filesystem of cluster home is nearly full
              description: *health
      - {eval_time: 11m, alertname: CorralDirectIoSlow}
      - eval_time: 75m
        alertname: CorralDirectIoSlow
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: DIRECT_IO_SLOW}
            exp_annotations:
              summary: A mount of cluster home serves direct I/O slowly
              description: *health
      - {eval_time: 11m, alertname: CorralPortOutsideRange}
      - eval_time: 75m
        alertname: CorralPortOutsideRange
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: PORT_OUTSIDE_RANGE}
            exp_annotations:
              summary: A process of cluster home listens outside the configured ports
              description: *health
      - {eval_time: 11m, alertname: CorralSpareLinkDown}
      - eval_time: 75m
        alertname: CorralSpareLinkDown
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: LINK_DOWN}
            exp_annotations:
              summary: One of the networks between the nodes of cluster home has failed
              description: *health
      - {eval_time: 11m, alertname: CorralSyncImpaired}
      - eval_time: 75m
        alertname: CorralSyncImpaired
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: SYNC_IMPAIRED}
            exp_annotations:
              summary: A mount of cluster home must be mounted again for syncfs
              description: *health
      - {eval_time: 11m, alertname: CorralKernelLacksLock}
      - eval_time: 75m
        alertname: CorralKernelLacksLock
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: KERNEL_LACKS_LOCK}
            exp_annotations:
              summary: A mount of cluster home cannot wait for the kernel's lock of a file
              description: *health
      - {eval_time: 11m, alertname: CorralChangesLost}
      - eval_time: 75m
        alertname: CorralChangesLost
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: CHANGES_LOST}
            exp_annotations:
              summary: A mount of cluster home has lost changes in a failure
              description: *health
      - {eval_time: 11m, alertname: CorralMappedWritesLost}
      - eval_time: 75m
        alertname: CorralMappedWritesLost
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: MAPPED_WRITES_LOST}
            exp_annotations:
              summary: A mount of cluster home has lost writes to mapped files
              description: *health
      - {eval_time: 11m, alertname: CorralClonesTakeTurns}
      - eval_time: 75m
        alertname: CorralClonesTakeTurns
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: CLONES_TAKE_TURNS}
            exp_annotations:
              summary: Hosts of cluster home take turns when they write to clones
              description: *health
      - {eval_time: 11m, alertname: CorralDiscardFailed}
      - eval_time: 75m
        alertname: CorralDiscardFailed
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: DISCARD_FAILED}
            exp_annotations:
              summary: A mount of cluster home cannot discard freed blocks
              description: *health
      - {eval_time: 11m, alertname: CorralTrimFailed}
      - eval_time: 75m
        alertname: CorralTrimFailed
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: TRIM_FAILED}
            exp_annotations:
              summary: A nightly trim of cluster home has failed or is overdue
              description: *health
      - {eval_time: 11m, alertname: CorralPathLost}
      - eval_time: 75m
        alertname: CorralPathLost
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: PATH_LOST}
            exp_annotations:
              summary: A host of cluster home has lost a path to a LUN
              description: *health
      - {eval_time: 11m, alertname: CorralLunSlow}
      - eval_time: 75m
        alertname: CorralLunSlow
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: LUN_SLOW}
            exp_annotations:
              summary: A LUN of cluster home is slow
              description: *health
      - {eval_time: 11m, alertname: CorralQuotaNearlyFull}
      - eval_time: 75m
        alertname: CorralQuotaNearlyFull
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: QUOTA_NEARLY_FULL}
            exp_annotations:
              summary: A quota of cluster home is nearly used up
              description: *health
      - {eval_time: 11m, alertname: CorralGuestDown}
      - eval_time: 75m
        alertname: CorralGuestDown
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: GUEST_DOWN}
            exp_annotations:
              summary: A protected guest of cluster home does not run
              description: *health
      - {eval_time: 11m, alertname: CorralGuestHookFails}
      - eval_time: 75m
        alertname: CorralGuestHookFails
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: GUEST_HOOK_FAILS}
            exp_annotations:
              summary: A restart of libvirt would end all guests of a host of cluster home
              description: *health
      - {eval_time: 11m, alertname: CorralGuestHostUnfit}
      - eval_time: 75m
        alertname: CorralGuestHostUnfit
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_HOST_UNFIT}
            exp_annotations:
              summary: A host of cluster home cannot run protected guests
              description: *health
      - {eval_time: 11m, alertname: CorralGuestStatesUnknown}
      - eval_time: 75m
        alertname: CorralGuestStatesUnknown
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: GUEST_STATES_UNKNOWN}
            exp_annotations:
              summary: No host of cluster home watches the protected guests, which may be off
              description: *health
      - {eval_time: 11m, alertname: CorralGuestNotProtected}
      - eval_time: 75m
        alertname: CorralGuestNotProtected
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_NOT_PROTECTED}
            exp_annotations:
              summary: A guest of cluster home would not be restarted
              description: *health
      - {eval_time: 11m, alertname: CorralGuestMemoryLow}
      - eval_time: 75m
        alertname: CorralGuestMemoryLow
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_MEMORY_LOW}
            exp_annotations:
              summary: The guests of a host of cluster home would not fit on the others
              description: *health
      - {eval_time: 11m, alertname: CorralGuestCannotStart}
      - eval_time: 75m
        alertname: CorralGuestCannotStart
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_CANNOT_START}
            exp_annotations:
              summary: A host of cluster home could not start a protected guest
              description: *health
      - {eval_time: 11m, alertname: CorralGuestCannotMigrate}
      - eval_time: 75m
        alertname: CorralGuestCannotMigrate
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_CANNOT_MIGRATE}
            exp_annotations:
              summary: A protected guest of cluster home could not migrate
              description: *health
      - {eval_time: 11m, alertname: CorralGuestMisplaced}
      - eval_time: 75m
        alertname: CorralGuestMisplaced
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_MISPLACED}
            exp_annotations:
              summary: A protected guest of cluster home runs against its rule
              description: *health
      - {eval_time: 11m, alertname: CorralGuestEditKept}
      - eval_time: 75m
        alertname: CorralGuestEditKept
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_EDIT_KEPT}
            exp_annotations:
              summary: A change of a protected guest of cluster home is not in use
              description: *health
      - {eval_time: 11m, alertname: CorralGuestSnapshotFailed}
      - eval_time: 75m
        alertname: CorralGuestSnapshotFailed
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_SNAPSHOT_FAILED}
            exp_annotations:
              summary: A snapshot of a protected guest of cluster home is overdue or cannot be restored
              description: *health
      - {eval_time: 11m, alertname: CorralGuestMoveUnfinished}
      - eval_time: 75m
        alertname: CorralGuestMoveUnfinished
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_MOVE_UNFINISHED}
            exp_annotations:
              summary: The move of the disks of a protected guest of cluster home cannot be ended
              description: *health
      - {eval_time: 11m, alertname: CorralGuestReplicaLate}
      - eval_time: 75m
        alertname: CorralGuestReplicaLate
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_REPLICA_LATE}
            exp_annotations:
              summary: The replica of a guest or a directory of cluster home is too old, or its transfer fails
              description: *health
      - {eval_time: 11m, alertname: CorralGuestReplicaDoubted}
      - eval_time: 75m
        alertname: CorralGuestReplicaDoubted
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: GUEST_REPLICA_DOUBTED}
            exp_annotations:
              summary: A replica of cluster home had damage, or has not been read for two weeks
              description: *health
      - {eval_time: 11m, alertname: CorralNoticeFailed}
      - eval_time: 75m
        alertname: CorralNoticeFailed
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: NOTICE_FAILED}
            exp_annotations:
              summary: The program for the notices of cluster home has failed
              description: *health
      - {eval_time: 11m, alertname: CorralMtuDiffers}
      - eval_time: 75m
        alertname: CorralMtuDiffers
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: MTU_DIFFERS}
            exp_annotations:
              summary: The hosts of cluster home have different MTUs
              description: *health
      - {eval_time: 11m, alertname: CorralLinkLosesPackets}
      - eval_time: 75m
        alertname: CorralLinkLosesPackets
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: LINK_LOSES_PACKETS}
            exp_annotations:
              summary: A link between the nodes of cluster home loses packets
              description: *health
      - {eval_time: 11m, alertname: CorralLinkDropsLargePackets}
      - eval_time: 75m
        alertname: CorralLinkDropsLargePackets
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: LINK_DROPS_LARGE_PACKETS}
            exp_annotations:
              summary: A link between the nodes of cluster home drops large packets
              description: *health
      - {eval_time: 11m, alertname: CorralClockDiffers}
      - eval_time: 75m
        alertname: CorralClockDiffers
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: CLOCK_DIFFERS}
            exp_annotations:
              summary: The clocks of cluster home differ
              description: *health
      - {eval_time: 11m, alertname: CorralScrubFoundBadBlocks}
      - eval_time: 75m
        alertname: CorralScrubFoundBadBlocks
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: SCRUB_FOUND_BAD_BLOCKS}
            exp_annotations:
              summary: The last scrub of a filesystem of cluster home has found bad blocks
              description: *health
      - {eval_time: 11m, alertname: CorralScrubOverdue}
      - eval_time: 75m
        alertname: CorralScrubOverdue
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: SCRUB_OVERDUE}
            exp_annotations:
              summary: A filesystem of cluster home has not been scrubbed for five weeks
              description: *health
      - {eval_time: 11m, alertname: CorralFilesystemCanGrow}
      - eval_time: 75m
        alertname: CorralFilesystemCanGrow
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: FILESYSTEM_CAN_GROW}
            exp_annotations:
              summary: A filesystem of cluster home is smaller than its device
              description: *health
      - {eval_time: 11m, alertname: CorralCertificateEndsSoon}
      - eval_time: 75m
        alertname: CorralCertificateEndsSoon
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: CERTIFICATE_ENDS_SOON}
            exp_annotations:
              summary: A certificate of cluster home ends soon
              description: *health
      - {eval_time: 11m, alertname: CorralStateDiskLow}
      - eval_time: 75m
        alertname: CorralStateDiskLow
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: STATE_DISK_LOW}
            exp_annotations:
              summary: The disk with the state of a node of cluster home is nearly full
              description: *health
      - {eval_time: 11m, alertname: CorralStateNotWritable}
      - eval_time: 75m
        alertname: CorralStateNotWritable
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: STATE_NOT_WRITABLE}
            exp_annotations:
              summary: A node of cluster home cannot write its state, and ends at the next change of the members
              description: *health
      - {eval_time: 11m, alertname: CorralDatastoreStopped}
      - eval_time: 75m
        alertname: CorralDatastoreStopped
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: DATASTORE_STOPPED}
            exp_annotations:
              summary: A datastore of cluster home is stopped
              description: *health
      - {eval_time: 11m, alertname: CorralProxmoxStorageUnsafe}
      - eval_time: 75m
        alertname: CorralProxmoxStorageUnsafe
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: PROXMOX_STORAGE_UNSAFE}
            exp_annotations:
              summary: A storage of Proxmox VE on a datastore of cluster home is unsafe
              description: *health
      - {eval_time: 11m, alertname: CorralProxmoxStorageLost}
      - eval_time: 75m
        alertname: CorralProxmoxStorageLost
        exp_alerts:
          - exp_labels: {severity: page, cluster: home, code: PROXMOX_STORAGE_LOST}
            exp_annotations:
              summary: Proxmox VE has no storage for a datastore of cluster home
              description: *health
      - {eval_time: 11m, alertname: CorralNotCompiled}
      - eval_time: 75m
        alertname: CorralNotCompiled
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: NOT_COMPILED}
            exp_annotations:
              summary: A node of cluster home runs corral as uncompiled Python
              description: *health
      - {eval_time: 11m, alertname: CorralTrustOutdated}
      - eval_time: 75m
        alertname: CorralTrustOutdated
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: TRUST_OUTDATED}
            exp_annotations:
              summary: A node of cluster home does not follow a change of the certificates
              description: *health
      - {eval_time: 11m, alertname: CorralNotChecked}
      - eval_time: 75m
        alertname: CorralNotChecked
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: home, code: NOT_CHECKED}
            exp_annotations:
              summary: A part of cluster home cannot be checked
              description: *health
