# Rules for Prometheus. Each cluster is one job, whose name begins with "unibody".
groups:
  - name: unibody-alerts
    rules:
      - alert: UnibodyNodeDown
        expr: up{job=~"unibody.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} does not answer"
          description: Check its power and network, and the token of Prometheus.

      - alert: UnibodyNoLeader
        expr: max by (job) (up{job=~"unibody.*"}) unless on (job) unibody_raft_leads == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} that answers is the leader"
          description: Without a majority nothing can be changed or fail over. Start the nodes that are off.

      - alert: UnibodyDiskDown
        expr: unibody_disk_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of {{ $labels.instance }} is out of service"
          description: See `unibody disk list`. Replace it, or put it back if it works.

      - alert: UnibodyDiskFailing
        expr: unibody_disk_health_passed == 0
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of {{ $labels.instance }} reports that it is failing"
          description: Replace it. Its data does not move by itself.

      - alert: UnibodyDiskWorn
        expr: unibody_disk_wear_percent >= 90
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of {{ $labels.instance }} has used {{ $value }} % of its endurance"
          description: Plan its replacement.

      - alert: UnibodyDiskBadBlocks
        expr: >-
          increase(unibody_disk_mismatches_total[1h]) > 0
          or increase(unibody_disk_read_errors_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of {{ $labels.instance }} has damaged or unreadable blocks"
          description: Replace it if this goes on.

      - alert: UnibodyDiskFilling
        expr: 1 - unibody_disk_free_bytes / unibody_disk_capacity_bytes >= 0.85
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: Add disks, or delete data or snapshots.

      - alert: UnibodyDiskFull
        expr: 1 - unibody_disk_free_bytes / unibody_disk_capacity_bytes >= 0.95
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Disk {{ $labels.disk }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: Writes of guests may fail soon. Add disks, or delete data or snapshots.

      # By default the data of a disk that is away is copied elsewhere after 30 minutes.
      - alert: UnibodyNotHealing
        expr: >-
          count by (job) (unibody_volume_replicas_in_sync < unibody_volume_replicas)
          unless on (job) rate(unibody_volume_synced_bytes_total[5m]) > 0
        for: 45m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} volumes of {{ $labels.job }} lack a copy, and none is healing"
          description: See `unibody status`. Bring back what is missing, or add a disk.

      - alert: UnibodyRequestsFail
        expr: >-
          increase(unibody_volume_errors_io_total[1h]) > 0
          or increase(unibody_volume_errors_no_space_total[1h]) > 0
          or increase(unibody_volume_errors_timeout_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has answered its guest with errors"
          description: See `unibody status`, and check the guest's file systems.

      - alert: UnibodyBlocksLost
        expr: increase(unibody_volume_blocks_lost_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has lost blocks on all replicas"
          description: Restore the affected files from a backup.

      - alert: UnibodyWrongParity
        expr: increase(unibody_volume_stripes_wrong_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has stripes that contradict their parity"
          description: They may not survive the loss of a disk. `unibody status` says what to do.

      - alert: UnibodyBacklogBehind
        expr: count by (job, work) (unibody_volume_backlog_behind == 1)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.work }} of {{ $value }} volumes of {{ $labels.job }} has missed its deadline"
          description: "`unibody status` says what to do."

      - alert: UnibodyBackupFailed
        expr: max without (instance) (unibody_backup_failed) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The backup of {{ $labels.name }} has failed"
          description: See `unibody status` for the reason.

      - alert: UnibodyBackupOverdue
        expr: max without (instance) (unibody_backup_overdue) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The backup of {{ $labels.name }} is overdue"
          description: See `unibody status`. A run that hangs holds up the others.

  - name: unibody-load
    rules:
      - record: volume:write_latency_seconds:mean5m
        expr: rate(unibody_volume_write_seconds_total[5m]) / rate(unibody_volume_writes_total[5m])

      - record: vm:writes:rate5m
        expr: >-
          sum by (job, vm) (unibody_vm_volume_info
          * on (job, instance, volume) group_left () rate(unibody_volume_writes_total[5m]))
