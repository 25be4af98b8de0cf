# Prometheus alerting rules: add this file to rule_files. They assume one scrape job per cluster.
groups:
  - name: pyraft
    rules:
      - alert: PyraftHasNoLeader
        expr: max by (job) (pyraft_is_leader) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} has no leader and cannot accept writes. It has probably lost quorum; run pyraft status."
      - alert: PyraftIsGone
        expr: absent(pyraft_is_leader)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Prometheus cannot scrape any pyraft member."
      - alert: PyraftIsSlow
        expr: histogram_quantile(0.99, sum by (job, le) (rate(pyraft_commit_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} has a p99 commit latency above 1 s. Check the disks and the network."
      - alert: PyraftStandsStill
        expr: pyraft_unapplied_entries > 10000
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.server }} has more than 10,000 committed entries waiting to be applied. Check whether its state machine is stuck."
      - alert: PyraftHasAProblem
        expr: max by (job, server) (pyraft_problems) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.server }} reports a problem, such as an unreachable member, low disk space or an expiring certificate. See its log."
