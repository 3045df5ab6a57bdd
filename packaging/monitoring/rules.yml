# Prometheus alerting rules. Add this file to `rule_files`, and scrape the metrics endpoint of every node.
# Keep each expression on one line with the comparison last, because a test evaluates the left-hand side.
groups:
  - name: maelstrom
    rules:
      - alert: MaelstromProblem
        expr: max by (kind) (maelstrom_problems) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster has {{ $value }} open {{ $labels.kind }} problems; run `maelctl status` for details"
          runbook: "maelctl help runbook {{ $labels.kind }}"
      - alert: MaelstromErrors
        expr: sum by (component) (rate(maelstrom_http_requests_total{code=~"5xx|none"}[5m])) / sum by (component) (rate(maelstrom_http_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.component }} has an error rate of {{ $value | humanizePercentage }}"
          runbook: "maelctl help runbook errors"
      - alert: MaelstromRequestsQueued
        expr: sum by (component) (min_over_time(maelstrom_requests_waiting[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Requests to {{ $labels.component }} have been queuing for five minutes; raise its maximum instance count, or add a node"
          runbook: "maelctl help runbook overloaded"
      - alert: MaelstromDiskFillingUp
        expr: predict_linear(maelstrom_disk_used_bytes[6h], 86400) / maelstrom_disk_size_bytes > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk on {{ $labels.instance }} is predicted to fill up within 24 hours"
          runbook: "maelctl help runbook disk"
      - alert: MaelstromNotScraped
        expr: count(maelstrom_build_info) - max(maelstrom_nodes{state="alive"}) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus is not scraping every node, so aggregated metrics are incomplete"
          runbook: "maelctl help runbook not-scraped"
