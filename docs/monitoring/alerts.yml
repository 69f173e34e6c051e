# Alert rules for Prometheus. Checked by `promtool check rules`, and by a test that every metric they name
# exists on a running node. Times are for the `lan` profile of membership; with `wan` double them.
#
# If a target has a label `app` or `cluster`, as pods often do, Prometheus stores the node's own as `exported_app` or
# `exported_cluster`, unless the job has honor_labels. The rules work with both.
groups:
  - name: nodosum
    rules:
      - alert: NodosumNodeDown
        expr: up{job=~".*nodosum.*"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Its process, its host or the network path is down. `nodosum members` on another node shows whether the cluster still sees it."

      - alert: NodosumNobodyWatched
        expr: absent(up{job=~".*nodosum.*"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus scrapes no node"
          description: "No target has a job with nodosum in its name: look at the scrape configuration."

      # The node itself decides what is wrong with it, and sets the label severity.
      - alert: NodosumProblem
        expr: max_over_time(nodosum_problems{kind!~"certificate_expiring|ca_expiring|member_dead|seed_unreachable|no_issuer|voter_missing"}[1m]) > 0
        for: 3m
        annotations:
          summary: "{{ $labels.instance }} has a problem: {{ $labels.kind }}"
          description: "`nodosum doctor` on that host, and the first lines of its /debug/quic, have the details and the remedy."

      # These are normal for a while: tools renew a certificate when it is due, and hosts reboot.
      - alert: NodosumLastingProblem
        expr: nodosum_problems{kind=~"certificate_expiring|ca_expiring|member_dead|seed_unreachable|no_issuer|voter_missing"} > 0
        for: 30m
        annotations:
          summary: "{{ $labels.instance }} has a problem: {{ $labels.kind }}"
          description: "`nodosum doctor` on that host, and the first lines of its /debug/quic, have the details and the remedy."

      # The rest needs what no node has: the other nodes' figures, or a history.
      - alert: NodosumPartition
        # Only nodes of one cluster have to agree. One job can watch several. Nodes are scraped at different moments, so their
        # counts differ while members come and go. In a partition, one node's lowest count exceeds another's highest.
        expr: |
          max by (job, cluster, exported_cluster) (min_over_time(nodosum_members{state="alive"}[5m]) * on (job, instance) group_left (cluster, exported_cluster) nodosum_node_info)
            - min by (job, cluster, exported_cluster) (max_over_time(nodosum_members{state="alive"}[5m]) * on (job, instance) group_left (cluster, exported_cluster) nodosum_node_info) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "nodes of {{ or $labels.exported_cluster $labels.cluster }} disagree on who is alive"
          description: "Some see {{ $value }} members more than others, for longer than membership needs to agree: a partition, or a link that works in one direction."

      - alert: NodosumFlapping
        expr: increase(nodosum_gossip_refutations_total[15m]) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} had to refute {{ printf \"%.0f\" $value }} suspicions"
          description: "Others suspect it repeatedly: it is slow, or datagrams to it are lost."

      - alert: NodosumConnectionFaults
        expr: sum by (job, instance, kind) (increase(nodosum_quic_connection_errors_total{kind=~"tls|identity|transport"}[10m])) > 5
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: connections fail ({{ $labels.kind }})"
          description: "tls and identity: a certificate is wrong, or an unknown client connects. The log has a WARN line with the address."

      - alert: NodosumPacketLoss
        expr: |
          sum by (job, instance, peer) (rate(nodosum_quic_lost_packets_total[10m]))
            / (sum by (job, instance, peer) (rate(nodosum_quic_sent_packets_total[10m])) > 1) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} loses {{ $value | humanizePercentage }} of its packets to {{ $labels.peer }}"
          description: "The path drops packets, or the receive buffer of the peer is too small (net.core.rmem_max)."

      - alert: NodosumNotDelivered
        # Leases repeat their messages, and also send some to members that have no voters.
        expr: sum by (job, instance, app, exported_app, reason) (increase(nodosum_messages_dropped_total{app!="nodosum.lease",exported_app!="nodosum.lease",reason!~"overloaded|stopping"}[10m])) > 0
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }}: {{ or $labels.exported_app $labels.app }} lost messages ({{ $labels.reason }})"
          description: "inbox_full: nobody takes datagrams in time. unacknowledged: a connection closed with messages or streams in flight. no_application: the receiver has not registered this name. timeout: a peer reads too slowly, and calls have failed."

      - alert: NodosumRequestsFail
        expr: |
          sum by (job, instance, app, exported_app) (rate(nodosum_request_duration_seconds_count{outcome!="ok"}[5m]))
            / (sum by (job, instance, app, exported_app) (rate(nodosum_request_duration_seconds_count[5m])) > 0) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of the requests of {{ or $labels.exported_app $labels.app }} fail"
          description: "The label outcome shows how: timeout, error, disconnected, abandoned."

      - alert: NodosumCertificatesRefused
        expr: increase(nodosum_certificate_requests_total{outcome=~"invalid|untrusted|expired|denied|name"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses requests for certificates: {{ $labels.outcome }}"
          description: "A node has a wrong token or certificate, or somebody tries a stolen one."
