# Alert rules for corral. `corral metrics rules` prints them; docs/reference/metrics.md describes their use.
# `severity` is page for what needs a person now, and ticket for what can wait until the next working day.
groups:
  - name: corral
    rules:
      - alert: CorralDown
        expr: corral_up == 0 or max without (code, severity) (corral_health_check{code="CORRALD_UNREACHABLE"}) > 0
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
        expr: max by (cluster) ((corral_nodes - corral_members - (corral_nodes_in_maintenance or 0 * corral_nodes)) * on (job, instance) group_left (cluster) corral_node_info) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} of the nodes of cluster {{ $labels.cluster }} are not members"
          description: "`corral status` on any member names them."

      - alert: CorralNoQuorum
        expr: corral_quorate == 0 or max without (code, severity) (corral_health_check{code="NO_QUORUM"}) > 0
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

      - alert: CorralGuestRestarted
        expr: time() - max by (cluster, guest) (corral_cluster_guest_restart_timestamp_seconds * on (job, instance) group_left (cluster) corral_node_info) < 900
        labels: {severity: ticket}
        annotations:
          summary: "The guest {{ $labels.guest }} of cluster {{ $labels.cluster }} was restarted"
          description: "`corral guest list --json` has the cause."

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

      - alert: CorralFilesystemDamaged
        expr: corral_filesystem_withdrawn == 1 or increase(corral_filesystem_damaged_blocks_total[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: "Filesystem {{ $labels.filesystem }} has an error on {{ $labels.instance }}"
          description: "Unmount it on every node and run `corral gfs fsck`."

      - alert: CorralStalls
        expr: increase(corral_event_loop_stalls_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.process }} on {{ $labels.instance }} stalled for over 0.25 s"
          description: "The machine is overloaded or was paused. After `detect`, the other nodes fence it."

  # The checks of `corral health`; CorralDown and CorralNoQuorum above have two more. Every node reports the whole cluster.
  - name: corral-health
    rules:
      - record: cluster:corral_health_check:max
        expr: max by (cluster, code) (corral_health_check * on (job, instance) group_left (cluster) corral_node_info)

      - alert: CorralFenceBlocked
        expr: cluster:corral_health_check:max{code="FENCE_BLOCKED"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A failed node of cluster {{ $labels.cluster }} cannot be fenced without an operator
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralNodeFailed
        expr: cluster:corral_health_check:max{code="NODE_FAILED"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} has failed
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralStorageRefused
        expr: cluster:corral_health_check:max{code="STORAGE_REFUSED"} > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: The fence devices bar a node of cluster {{ $labels.cluster }} from the shared storage
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralPortClosed
        expr: cluster:corral_health_check:max{code="PORT_CLOSED"} > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: A closed port keeps a mount or a lock service of cluster {{ $labels.cluster }} from joining
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralMountDead
        expr: cluster:corral_health_check:max{code="MOUNT_DEAD"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Programs get errors at a dead mount of cluster {{ $labels.cluster }}
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralFilesystemNeedsCheck
        expr: cluster:corral_health_check:max{code="FILESYSTEM_DAMAGED"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} has read damaged blocks
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralMountWithdrawn
        expr: cluster:corral_health_check:max{code="MOUNT_WITHDRAWN"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} has given up, and programs get errors there
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralDiskSilent
        expr: cluster:corral_health_check:max{code="DISK_SILENT"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A shared disk of cluster {{ $labels.cluster }} does not answer
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralMountNotAnswering
        expr: cluster:corral_health_check:max{code="MOUNT_NOT_ANSWERING"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} does not answer
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralDeadlock
        expr: cluster:corral_health_check:max{code="DEADLOCK"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Programs of cluster {{ $labels.cluster }} are in a deadlock
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralFilesystemFull
        expr: cluster:corral_health_check:max{code="FILESYSTEM_FULL"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A filesystem of cluster {{ $labels.cluster }} is full
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestHookFails
        expr: cluster:corral_health_check:max{code="GUEST_HOOK_FAILS"} > 0
        for: 3m
        labels: {severity: page}
        annotations:
          summary: A restart of libvirt would end all guests of a host of cluster {{ $labels.cluster }}
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestDown
        expr: cluster:corral_health_check:max{code="GUEST_DOWN"} > 0
        for: 3m
        labels: {severity: page}
        annotations:
          summary: A protected guest of cluster {{ $labels.cluster }} does not run
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralCertificateEnded
        expr: cluster:corral_health_check:max{code="CERTIFICATE_ENDED"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A certificate of cluster {{ $labels.cluster }} has ended
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralNodeNotKnown
        expr: cluster:corral_health_check:max{code="NODE_NOT_KNOWN"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A member of cluster {{ $labels.cluster }} does not report its state
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralNodeStopped
        expr: cluster:corral_health_check:max{code="NODE_STOPPED"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} was stopped and has not been started again
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralNodeNotJoined
        expr: cluster:corral_health_check:max{code="NODE_NOT_JOINED"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A node was added to cluster {{ $labels.cluster }} and has not joined
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralQuorumAtRisk
        expr: cluster:corral_health_check:max{code="QUORUM_AT_RISK"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: No further node of cluster {{ $labels.cluster }} may fail during a maintenance
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralNodeAbsent
        expr: cluster:corral_health_check:max{code="NODE_ABSENT"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} is absent for an unknown reason
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralSuspended
        expr: cluster:corral_health_check:max{code="SUSPENDED"} > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: Services of cluster {{ $labels.cluster }} are suspended
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralMountRestarting
        expr: cluster:corral_health_check:max{code="MOUNT_RESTARTING"} > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} does not come back from its restart, and will lose its locks
          description: "`corral health` on that node has the cause and the next step."

      - alert: CorralProgramsBarred
        expr: cluster:corral_health_check:max{code="PROGRAMS_BARRED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Programs of cluster {{ $labels.cluster }} get errors since a mount has failed, and need a new start
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralLoopDeviceDead
        expr: cluster:corral_health_check:max{code="LOOP_DEVICE_DEAD"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A loop device in cluster {{ $labels.cluster }} gives errors since a mount has failed
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralDatastoreStopped
        expr: cluster:corral_health_check:max{code="DATASTORE_STOPPED"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A datastore of cluster {{ $labels.cluster }} is stopped
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralMountMissing
        expr: cluster:corral_health_check:max{code="MOUNT_MISSING"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} lacks a mount of its /etc/fstab
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralProxmoxStorageLost
        expr: cluster:corral_health_check:max{code="PROXMOX_STORAGE_LOST"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Proxmox VE has no storage for a datastore of cluster {{ $labels.cluster }}
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralProxmoxStorageUnsafe
        expr: cluster:corral_health_check:max{code="PROXMOX_STORAGE_UNSAFE"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A storage of Proxmox VE on a datastore of cluster {{ $labels.cluster }} is unsafe
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralFencingMayFail
        expr: cluster:corral_health_check:max{code="FENCE_MAY_FAIL"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} may be unable to fence a failed node
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralConfigDiffers
        expr: cluster:corral_health_check:max{code="CONFIG_DIFFERS"} > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The nodes of cluster {{ $labels.cluster }} have different configurations
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralConfigOutdated
        expr: cluster:corral_health_check:max{code="CONFIG_OUTDATED"} > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} has an older configuration
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralConfigNotApplied
        expr: cluster:corral_health_check:max{code="CONFIG_NOT_APPLIED"} > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: A cluster.toml of cluster {{ $labels.cluster }} is not in effect
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralLongWait
        expr: cluster:corral_health_check:max{code="LONG_WAIT"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Programs of cluster {{ $labels.cluster }} wait for a lock, the disk or a recovery
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralFilesystemFrozen
        expr: cluster:corral_health_check:max{code="FILESYSTEM_FROZEN"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A filesystem of cluster {{ $labels.cluster }} is frozen, and writes to it wait
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralSpareLinkDown
        expr: cluster:corral_health_check:max{code="LINK_DOWN"} > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: One of the networks between the nodes of cluster {{ $labels.cluster }} has failed
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralDirectIoSlow
        expr: cluster:corral_health_check:max{code="DIRECT_IO_SLOW"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} serves direct I/O slowly
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralPortOutsideRange
        expr: cluster:corral_health_check:max{code="PORT_OUTSIDE_RANGE"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A process of cluster {{ $labels.cluster }} listens outside the configured ports
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralSyncImpaired
        expr: cluster:corral_health_check:max{code="SYNC_IMPAIRED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} must be mounted again for syncfs
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralKernelLacksLock
        expr: cluster:corral_health_check:max{code="KERNEL_LACKS_LOCK"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} cannot wait for the kernel's lock of a file
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralChangesLost
        expr: cluster:corral_health_check:max{code="CHANGES_LOST"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} has lost changes in a failure
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralMappedWritesLost
        expr: cluster:corral_health_check:max{code="MAPPED_WRITES_LOST"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} has lost writes to mapped files
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralClonesTakeTurns
        expr: cluster:corral_health_check:max{code="CLONES_TAKE_TURNS"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Hosts of cluster {{ $labels.cluster }} take turns when they write to clones
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralDiscardFailed
        expr: cluster:corral_health_check:max{code="DISCARD_FAILED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A mount of cluster {{ $labels.cluster }} cannot discard freed blocks
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralTrimFailed
        expr: cluster:corral_health_check:max{code="TRIM_FAILED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A nightly trim of cluster {{ $labels.cluster }} has failed or is overdue
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralPathLost
        expr: cluster:corral_health_check:max{code="PATH_LOST"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A host of cluster {{ $labels.cluster }} has lost a path to a LUN
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralLunSlow
        expr: cluster:corral_health_check:max{code="LUN_SLOW"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A LUN of cluster {{ $labels.cluster }} is slow
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralQuotaNearlyFull
        expr: cluster:corral_health_check:max{code="QUOTA_NEARLY_FULL"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A quota of cluster {{ $labels.cluster }} is nearly used up
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestHostUnfit
        expr: cluster:corral_health_check:max{code="GUEST_HOST_UNFIT"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A host of cluster {{ $labels.cluster }} cannot run protected guests
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestStatesUnknown
        expr: cluster:corral_health_check:max{code="GUEST_STATES_UNKNOWN"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: No host of cluster {{ $labels.cluster }} watches the protected guests, which may be off
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestNotProtected
        expr: cluster:corral_health_check:max{code="GUEST_NOT_PROTECTED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A guest of cluster {{ $labels.cluster }} would not be restarted
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestMemoryLow
        expr: cluster:corral_health_check:max{code="GUEST_MEMORY_LOW"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The guests of a host of cluster {{ $labels.cluster }} would not fit on the others
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestCannotStart
        expr: cluster:corral_health_check:max{code="GUEST_CANNOT_START"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A host of cluster {{ $labels.cluster }} could not start a protected guest
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestCannotMigrate
        expr: cluster:corral_health_check:max{code="GUEST_CANNOT_MIGRATE"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A protected guest of cluster {{ $labels.cluster }} could not migrate
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestMisplaced
        expr: cluster:corral_health_check:max{code="GUEST_MISPLACED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A protected guest of cluster {{ $labels.cluster }} runs against its rule
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestEditKept
        expr: cluster:corral_health_check:max{code="GUEST_EDIT_KEPT"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A change of a protected guest of cluster {{ $labels.cluster }} is not in use
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestSnapshotFailed
        expr: cluster:corral_health_check:max{code="GUEST_SNAPSHOT_FAILED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A snapshot of a protected guest of cluster {{ $labels.cluster }} is overdue or cannot be restored
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestMoveUnfinished
        expr: cluster:corral_health_check:max{code="GUEST_MOVE_UNFINISHED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The move of the disks of a protected guest of cluster {{ $labels.cluster }} cannot be ended
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestReplicaLate
        expr: cluster:corral_health_check:max{code="GUEST_REPLICA_LATE"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The replica of a guest or a directory of cluster {{ $labels.cluster }} is too old, or its transfer fails
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralGuestReplicaDoubted
        expr: cluster:corral_health_check:max{code="GUEST_REPLICA_DOUBTED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A replica of cluster {{ $labels.cluster }} had damage, or has not been read for two weeks
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralNoticeFailed
        expr: cluster:corral_health_check:max{code="NOTICE_FAILED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The program for the notices of cluster {{ $labels.cluster }} has failed
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralMtuDiffers
        expr: cluster:corral_health_check:max{code="MTU_DIFFERS"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The hosts of cluster {{ $labels.cluster }} have different MTUs
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralLinkLosesPackets
        expr: cluster:corral_health_check:max{code="LINK_LOSES_PACKETS"} > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: A link between the nodes of cluster {{ $labels.cluster }} loses packets
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralLinkDropsLargePackets
        expr: cluster:corral_health_check:max{code="LINK_DROPS_LARGE_PACKETS"} > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: A link between the nodes of cluster {{ $labels.cluster }} drops large packets
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralClockDiffers
        expr: cluster:corral_health_check:max{code="CLOCK_DIFFERS"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The clocks of cluster {{ $labels.cluster }} differ
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralScrubFoundBadBlocks
        expr: cluster:corral_health_check:max{code="SCRUB_FOUND_BAD_BLOCKS"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The last scrub of a filesystem of cluster {{ $labels.cluster }} has found bad blocks
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralScrubOverdue
        expr: cluster:corral_health_check:max{code="SCRUB_OVERDUE"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A filesystem of cluster {{ $labels.cluster }} has not been scrubbed for five weeks
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralFilesystemNearlyFull
        expr: cluster:corral_health_check:max{code="FILESYSTEM_NEARLY_FULL"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A filesystem of cluster {{ $labels.cluster }} is nearly full
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralFilesystemCanGrow
        expr: cluster:corral_health_check:max{code="FILESYSTEM_CAN_GROW"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A filesystem of cluster {{ $labels.cluster }} is smaller than its device
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralStateNotWritable
        expr: cluster:corral_health_check:max{code="STATE_NOT_WRITABLE"} > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} cannot write its state, and ends at the next change of the members
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralNotCompiled
        expr: cluster:corral_health_check:max{code="NOT_COMPILED"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} runs corral as uncompiled Python
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralStateDiskLow
        expr: cluster:corral_health_check:max{code="STATE_DISK_LOW"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The disk with the state of a node of cluster {{ $labels.cluster }} is nearly full
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralTrustOutdated
        expr: cluster:corral_health_check:max{code="TRUST_OUTDATED"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} does not follow a change of the certificates
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralCertificateEndsSoon
        expr: cluster:corral_health_check:max{code="CERTIFICATE_ENDS_SOON"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A certificate of cluster {{ $labels.cluster }} ends soon
          description: "`corral health` on any member has the cause and the next step."

      - alert: CorralNotChecked
        expr: cluster:corral_health_check:max{code="NOT_CHECKED"} > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: A part of cluster {{ $labels.cluster }} cannot be checked
          description: "`corral health` on any member has the cause and the next step."
