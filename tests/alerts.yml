# Plays each alert: `promtool test rules tests/alerts.yml`. The node n1 has the problem, and n2 has none.
rule_files: [../docs/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="nodosum",instance="n1"}', values: '0x60'}
      - {series: 'up{job="nodosum",instance="n2"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumNodeDown", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumNodeDown", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_ready{job="nodosum",instance="n1"}', values: '0x60'}
      - {series: 'nodosum_ready{job="nodosum",instance="n2"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumNodeNotReady", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumNodeNotReady", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_in_contact{job="nodosum",instance="n1"}', values: '0x60'}
      - {series: 'nodosum_ready{job="nodosum",instance="n1"}', values: '1x60'}
      - {series: 'nodosum_alone{job="nodosum",instance="n1"}', values: '0x60'}
      - {series: 'nodosum_in_contact{job="nodosum",instance="n2"}', values: '0x60'}
      - {series: 'nodosum_ready{job="nodosum",instance="n2"}', values: '1x60'}
      - {series: 'nodosum_alone{job="nodosum",instance="n2"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumNodeOutOfContact", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumNodeOutOfContact", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_state_complete{job="nodosum",instance="n1"}', values: '0x60'}
      - {series: 'nodosum_in_contact{job="nodosum",instance="n1"}', values: '1x60'}
      - {series: 'nodosum_state_complete{job="nodosum",instance="n2"}', values: '0x60'}
      - {series: 'nodosum_in_contact{job="nodosum",instance="n2"}', values: '0x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumStateIncomplete", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumStateIncomplete", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_alone{job="nodosum",instance="n1"}', values: '1x60'}
      - {series: 'nodosum_alone{job="nodosum",instance="n2"}', values: '0x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumNodeAlone", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumNodeAlone", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_quic_peer_up{job="nodosum",instance="n1",peer="n3"}', values: '0x60'}
      - {series: 'nodosum_quic_peer_up{job="nodosum",instance="n2",peer="n3"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumPeerDown", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumPeerDown", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_members{job="nodosum",instance="n1",state="dead"}', values: '1x60'}
      - {series: 'nodosum_members{job="nodosum",instance="n2",state="dead"}', values: '0x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumMembersDead", alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="NodosumMembersDead", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_gossip_health_score{job="nodosum",instance="n1"}', values: '3x60'}
      - {series: 'nodosum_gossip_health_score{job="nodosum",instance="n2"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumNodeUnwell", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumNodeUnwell", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_gossip_refutations_total{job="nodosum",instance="n1"}', values: '0+1x60'}
      - {series: 'nodosum_gossip_refutations_total{job="nodosum",instance="n2"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumFlapping", alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="NodosumFlapping", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_quic_connection_errors_total{job="nodosum",instance="n1",kind="tls"}', values: '0+1x60'}
      - {series: 'nodosum_quic_connection_errors_total{job="nodosum",instance="n2",kind="tls"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumConnectionFaults", alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="NodosumConnectionFaults", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_quic_lost_packets_total{job="nodosum",instance="n1",peer="n3"}', values: '0+60x60'}
      - {series: 'nodosum_quic_sent_packets_total{job="nodosum",instance="n1",peer="n3"}', values: '0+600x60'}
      - {series: 'nodosum_quic_lost_packets_total{job="nodosum",instance="n2",peer="n3"}', values: '0+6x60'}
      - {series: 'nodosum_quic_sent_packets_total{job="nodosum",instance="n2",peer="n3"}', values: '0+600x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumPacketLoss", alertstate="firing"})'
        eval_time: 40m
        exp_samples: [{labels: '{alertname="NodosumPacketLoss", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_queue_bytes{job="nodosum",instance="n1",queue="a/messages"}', values: '9x60'}
      - {series: 'nodosum_queue_capacity_bytes{job="nodosum",instance="n1",queue="a/messages"}', values: '10x60'}
      - {series: 'nodosum_queue_bytes{job="nodosum",instance="n2",queue="a/messages"}', values: '5x60'}
      - {series: 'nodosum_queue_capacity_bytes{job="nodosum",instance="n2",queue="a/messages"}', values: '10x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumInboxFull", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumInboxFull", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_overloaded{job="nodosum",instance="n1",app="a"}', values: '1x60'}
      - {series: 'nodosum_overloaded{job="nodosum",instance="n2",app="a"}', values: '0x8 1 1 0x50'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumOverloaded", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumOverloaded", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_messages_dropped_total{job="nodosum",instance="n1",app="a",reason="inbox_full"}', values: '0+1x60'}
      - {series: 'nodosum_messages_dropped_total{job="nodosum",instance="n2",app="a",reason="inbox_full"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumNotDelivered", alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="NodosumNotDelivered", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_request_duration_seconds_count{job="nodosum",instance="n1",app="a",outcome="timeout"}', values: '0+60x60'}
      - {series: 'nodosum_request_duration_seconds_count{job="nodosum",instance="n1",app="a",outcome="ok"}', values: '0+600x60'}
      - {series: 'nodosum_request_duration_seconds_count{job="nodosum",instance="n2",app="a",outcome="timeout"}', values: '0+6x60'}
      - {series: 'nodosum_request_duration_seconds_count{job="nodosum",instance="n2",app="a",outcome="ok"}', values: '0+600x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumRequestsFail", alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="NodosumRequestsFail", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_certificate_expiry_timestamp_seconds{job="nodosum",instance="n1"}', values: '86400x1440'}
      - {series: 'nodosum_certificate_renewal_timestamp_seconds{job="nodosum",instance="n1"}', values: '57600x1440'}
      - {series: 'nodosum_certificate_expiry_timestamp_seconds{job="nodosum",instance="n2"}', values: '172800x1440'}
      - {series: 'nodosum_certificate_renewal_timestamp_seconds{job="nodosum",instance="n2"}', values: '115200x1440'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumCertificateEnds", alertstate="firing"})'
        eval_time: 18h
        exp_samples: [{labels: '{alertname="NodosumCertificateEnds", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_ca_expiry_timestamp_seconds{job="nodosum",instance="n1"}', values: '86400x1440'}
      - {series: 'nodosum_ca_renewal_timestamp_seconds{job="nodosum",instance="n1"}', values: '57600x1440'}
      - {series: 'nodosum_ca_expiry_timestamp_seconds{job="nodosum",instance="n2"}', values: '172800x1440'}
      - {series: 'nodosum_ca_renewal_timestamp_seconds{job="nodosum",instance="n2"}', values: '115200x1440'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumCaExpires", alertstate="firing"})'
        eval_time: 18h
        exp_samples: [{labels: '{alertname="NodosumCaExpires", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_certificate_unsaved{job="nodosum",instance="n1"}', values: '1x60'}
      - {series: 'nodosum_certificate_unsaved{job="nodosum",instance="n2"}', values: '0x25 1 1 0x30'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumCertificateUnsaved", alertstate="firing"})'
        eval_time: 27m
        exp_samples: [{labels: '{alertname="NodosumCertificateUnsaved", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_certificate_renewal_failing{job="nodosum",instance="n1"}', values: '1x60'}
      - {series: 'nodosum_certificate_renewal_failing{job="nodosum",instance="n2"}', values: '0x25 1 1 0x30'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumRenewalFails", alertstate="firing"})'
        eval_time: 27m
        exp_samples: [{labels: '{alertname="NodosumRenewalFails", instance="n1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_certificate_requests_total{job="nodosum",instance="n1",outcome="denied"}', values: '0+1x60'}
      - {series: 'nodosum_certificate_requests_total{job="nodosum",instance="n2",outcome="issued"}', values: '0+1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname="NodosumCertificatesRefused", alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="NodosumCertificatesRefused", instance="n1"}', value: 1}]
  # One job watches a cluster that is torn and a larger one that is whole.
  - interval: 1m
    input_series:
      - {series: 'nodosum_members{job="nodosum",instance="n1",state="alive"}', values: '3x60'}
      - {series: 'nodosum_node_info{job="nodosum",instance="n1",node="n1",cluster="torn"}', values: '1x60'}
      - {series: 'nodosum_members{job="nodosum",instance="n2",state="alive"}', values: '2x60'}
      - {series: 'nodosum_node_info{job="nodosum",instance="n2",node="n2",cluster="torn"}', values: '1x60'}
      - {series: 'nodosum_members{job="nodosum",instance="m1",state="alive"}', values: '5x60'}
      - {series: 'nodosum_node_info{job="nodosum",instance="m1",node="m1",cluster="whole"}', values: '1x60'}
      - {series: 'nodosum_members{job="nodosum",instance="m2",state="alive"}', values: '5x60'}
      - {series: 'nodosum_node_info{job="nodosum",instance="m2",node="m2",cluster="whole"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, cluster) (ALERTS{alertname="NodosumPartition", alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NodosumPartition", cluster="torn"}', value: 1}]
      - expr: 'ALERTS{alertname="NodosumNobodyWatched", alertstate="firing"}'
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="NodosumNobodyWatched", alertstate="firing", severity="critical"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="nodosum",instance="n1"}', values: '1x60'}
    promql_expr_test:
      - expr: 'ALERTS{alertname="NodosumNobodyWatched"}'
        eval_time: 10m
        exp_samples: []
