# Prometheus alerting rules. Add this file to `rule_files`, and scrape the metrics endpoint of every node.
# Keep each expression on one line with the comparison last, because a test evaluates the left-hand side.
groups:
  - name: maelstrom
    rules:
      - alert: MaelstromProblem
        expr: max by (kind) (maelstrom_problems{kind!="slow"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster has {{ $value }} problems of the kind {{ $labels.kind }}; `maelctl top --once` describes them"
      - alert: MaelstromErrors
        expr: sum by (component) (rate(maelstrom_http_requests_total{code=~"5xx|none"}[5m])) / sum by (component) (rate(maelstrom_http_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.component }} fails {{ $value | humanizePercentage }} of its requests"
      - alert: MaelstromRequestsWait
        expr: sum by (component) (min_over_time(maelstrom_requests_waiting[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Requests to {{ $labels.component }} have waited for instances for five minutes; raise its maximum, or add a node"
      - alert: MaelstromDiskFills
        expr: predict_linear(maelstrom_disk_used_bytes[6h], 86400) / maelstrom_disk_size_bytes > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
      - alert: MaelstromNotScraped
        expr: count(maelstrom_build_info) - max(maelstrom_nodes{state="alive"}) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus does not reach every node, so all sums are too low"
