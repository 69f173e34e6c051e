# Alert rules for Prometheus. Checked by `promtool check rules`, and by a test that every metric they name
# exists on a running node. Times are for the `lan` profile of membership; with `wan` double them.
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

      - alert: NodosumNodeNotReady
        expr: nodosum_ready == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: "It is still joining, is leaving, or another process has its name. /readyz?verbose of the node says which."

      - alert: NodosumNodeAlone
        expr: nodosum_alone == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has seeds but no connected peer"
          description: "It is a cluster of its own, and ready as such. `nodosum status` has a reason for each seed."

      - alert: NodosumNodeOutOfContact
        expr: nodosum_in_contact == 0 and nodosum_ready == 1 and nodosum_alone == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not in contact with its cluster"
          description: "It reaches at most half of the members, so its watchers keep their last view. `nodosum doctor` says what to do."

      - alert: NodosumStateIncomplete
        expr: nodosum_state_complete == 0 and nodosum_in_contact == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} lacks shared state"
          description: "Its watchers keep their last view. `nodosum status` names the member whose state is missing."

      - alert: NodosumPeerDown
        expr: nodosum_quic_peer_up == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $labels.peer }}"
          description: "A member should be connected and is not. The first lines of /debug/quic of the node say why and when it is dialled next."

      - alert: NodosumPartition
        # Only nodes of one cluster have to agree. One job can watch several.
        expr: |
          max by (job, cluster) (nodosum_members{state="alive"} * on (job, instance) group_left (cluster) nodosum_node_info)
            - min by (job, cluster) (nodosum_members{state="alive"} * on (job, instance) group_left (cluster) nodosum_node_info) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "nodes of {{ $labels.cluster }} disagree on who is alive"
          description: "Some see {{ $value }} members more than others, for longer than membership needs to agree: a partition, or a link that works in one direction."

      - alert: NodosumMembersDead
        expr: nodosum_members{state="dead"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} sees {{ $value }} dead members"
          description: "They have neither come back nor left. `nodosum members NODE --explain` shows why; `nodosum force-leave` removes a member that will not return."

      - alert: NodosumNodeUnwell
        expr: nodosum_gossip_health_score >= 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} itself is slow or cut off"
          description: "Its probes fail although others answer: look for CPU starvation, a full socket buffer or a firewall."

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

      - alert: NodosumInboxFull
        expr: nodosum_queue_bytes / nodosum_queue_capacity_bytes > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.queue }} is nearly full"
          description: "Its application is slower than its senders, so they get backpressure."

      - alert: NodosumOverloaded
        expr: max_over_time(nodosum_overloaded[1m]) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.app }} gets more requests than it can answer in time"
          description: "If the time in the handler has risen, or no request ends, its handlers are slow or hang. Otherwise, add handlers or replicas."

      - alert: NodosumNotDelivered
        expr: sum by (job, instance, app, reason) (increase(nodosum_messages_dropped_total{reason!~"overloaded|stopping"}[10m])) > 0
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.app }} lost messages ({{ $labels.reason }})"
          description: "inbox_full: nobody takes datagrams in time. unacknowledged: a connection closed with messages in flight. no_application: peers send to a name that is not registered here."

      - alert: NodosumRequestsFail
        expr: |
          sum by (job, instance, app) (rate(nodosum_request_duration_seconds_count{outcome!="ok"}[5m]))
            / (sum by (job, instance, app) (rate(nodosum_request_duration_seconds_count[5m])) > 0) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of the requests of {{ $labels.app }} fail"
          description: "The label outcome shows how: timeout, error, disconnected, abandoned."

      - alert: NodosumCertificateEnds
        expr: |
          nodosum_certificate_expiry_timestamp_seconds - time()
            and nodosum_certificate_renewal_timestamp_seconds < time()
        # Tools renew it when it is due, which is after two thirds of its life.
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Start an issuer, or issue a new one with `nodosum tls cert create`."

      - alert: NodosumCaExpires
        expr: |
          nodosum_ca_expiry_timestamp_seconds - time()
            and nodosum_ca_renewal_timestamp_seconds < time()
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "a CA above the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "No handshake succeeds after that. docs/IDENTITIES.md has the steps, under 'Replacing the CA'."

      - alert: NodosumCertificateUnsaved
        expr: nodosum_certificate_unsaved == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "a restart of {{ $labels.instance }} would lose its renewed certificate"
          description: "`nodosum status` on it shows why. Give it a state directory, or free space there."

      - alert: NodosumRenewalFails
        expr: nodosum_certificate_renewal_failing == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot renew its certificate"
          description: "`nodosum status` on it shows why. Is an issuer running?"

      - alert: NodosumCertificatesRefused
        expr: increase(nodosum_certificate_requests_total{outcome=~"invalid|untrusted|expired|denied|name"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses requests for certificates: {{ $labels.outcome }}"
          description: "A node has a wrong token or certificate, or somebody tries a stolen one."
