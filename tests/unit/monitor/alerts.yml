# The tests of src/corral/monitor/metrics/rules.yml: `promtool test rules`. Two nodes, a and b, have one trouble at a time.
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
    alert_rule_test:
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
      - {series: 'corral_mount_up{job="corral",instance="a",mountpoint="/srv/data"}', values: 1x10 0x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralMountDead}
      - eval_time: 28m
        alertname: CorralMountDead
        exp_alerts:
          - exp_labels: {severity: page, instance: a, job: corral, mountpoint: /srv/data}
            exp_annotations:
              summary: "Programs get errors at /srv/data on a"
              description: "`corral status` on this node has the command that mounts it again."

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
      - {series: 'corral_fence_problems{job="corral",instance="a"}', values: 0x10 2x30}
    alert_rule_test:
      - {eval_time: 15m, alertname: CorralFencingMayFail}
      - eval_time: 28m
        alertname: CorralFencingMayFail
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, job: corral}
            exp_annotations:
              summary: "a may be unable to fence a failed node"
              description: "`corral status` on this node names the agent, or the node with another [fence] table."

  - interval: 1m
    input_series:
      - {series: 'corral_storage_refused{job="corral",instance="a"}', values: 0x10 1x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: CorralStorageRefused}
      - eval_time: 28m
        alertname: CorralStorageRefused
        exp_alerts:
          - exp_labels: {severity: page, instance: a, job: corral}
            exp_annotations:
              summary: "The fence devices do not let a use the shared storage"
              description: "`corral fence status` has the error."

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
              summary: "corrald on a stood still for over 0.25 s"
              description: "The machine is overloaded or was paused. After `detect`, the other nodes fence it."
