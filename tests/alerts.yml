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
  # Short jobs come and go, so no two scrapes agree. Some of the jobs have no voters.
  - interval: 1m
    input_series:
      - {series: 'nodosum_members{job="nodosum",instance="n1",state="alive"}', values: '3 4 3 5 4 3 4 5 3 4 3 5'}
      - {series: 'nodosum_node_info{job="nodosum",instance="n1",node="n1",cluster="busy"}', values: '1x11'}
      - {series: 'nodosum_members{job="nodosum",instance="n2",state="alive"}', values: '4 3 5 3 3 4 5 3 4 3 4 3'}
      - {series: 'nodosum_node_info{job="nodosum",instance="n2",node="n2",cluster="busy"}', values: '1x11'}
      - {series: 'nodosum_messages_dropped_total{job="nodosum",instance="n1",app="nodosum.lease",reason="no_application"}', values: '0+1x11'}
    promql_expr_test:
      - expr: 'ALERTS{alertname=~"NodosumPartition|NodosumNotDelivered", alertstate="firing"}'
        eval_time: 10m
        exp_samples: []
  # A partition begins after ten minutes, and jobs come and go on its larger side.
  - interval: 1m
    input_series:
      - {series: 'nodosum_members{job="nodosum",instance="n1",state="alive"}', values: '5x9 3 4 3 5 4 3 4 5 3'}
      - {series: 'nodosum_node_info{job="nodosum",instance="n1",node="n1",cluster="torn"}', values: '1x18'}
      - {series: 'nodosum_members{job="nodosum",instance="n2",state="alive"}', values: '5x9 2x8'}
      - {series: 'nodosum_node_info{job="nodosum",instance="n2",node="n2",cluster="torn"}', values: '1x18'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertname="NodosumPartition", alertstate="firing"})'
        eval_time: 17m
        exp_samples: [{labels: '{alertname="NodosumPartition"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="nodosum",instance="n1"}', values: '1x60'}
    promql_expr_test:
      - expr: 'ALERTS{alertname="NodosumNobodyWatched"}'
        eval_time: 10m
        exp_samples: []
  - interval: 1m
    input_series:
      - {series: 'nodosum_problems{job="nodosum",instance="n1",kind="no_quorum",severity="critical"}', values: '1x60'}
      - {series: 'nodosum_problems{job="nodosum",instance="n2",kind="no_quorum",severity="critical"}', values: '0x37 1 1 0x20'}
    promql_expr_test:
      - expr: 'count by (alertname, instance, severity) (ALERTS{alertname=~".*Problem", alertstate="firing"})'
        eval_time: 40m
        exp_samples: [{labels: '{alertname="NodosumProblem", instance="n1", severity="critical"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'nodosum_problems{job="nodosum",instance="n1",kind="member_dead",severity="warning"}', values: '1x60'}
      - {series: 'nodosum_problems{job="nodosum",instance="n2",kind="member_dead",severity="warning"}', values: '0x30 1x30'}
    promql_expr_test:
      - expr: 'count by (alertname, instance, severity) (ALERTS{alertname=~".*Problem", alertstate="firing"})'
        eval_time: 40m
        exp_samples: [{labels: '{alertname="NodosumLastingProblem", instance="n1", severity="warning"}', value: 1}]
  # The targets have the labels `app` and `cluster`, and the job lacks honor_labels. All requests of a quiet application
  # fail beside a busy one, leases repeat their messages, and two whole clusters differ in size.
  - interval: 1m
    input_series:
      - {series: 'nodosum_request_duration_seconds_count{job="nodosum",instance="n1",app="web",exported_app="search",outcome="ok"}', values: '0+6000x20'}
      - {series: 'nodosum_request_duration_seconds_count{job="nodosum",instance="n1",app="web",exported_app="billing",outcome="timeout"}', values: '0+60x20'}
      - {series: 'nodosum_messages_dropped_total{job="nodosum",instance="n1",app="web",exported_app="nodosum.lease",reason="no_application"}', values: '0+5x20'}
      - {series: 'nodosum_messages_dropped_total{job="nodosum",instance="n1",app="web",exported_app="mail",reason="inbox_full"}', values: '0+5x20'}
      - {series: 'nodosum_members{job="nodosum",instance="n1",cluster="eu",state="alive"}', values: '3x20'}
      - {series: 'nodosum_node_info{job="nodosum",instance="n1",cluster="eu",exported_cluster="shop"}', values: '1x20'}
      - {series: 'nodosum_members{job="nodosum",instance="m1",cluster="eu",state="alive"}', values: '5x20'}
      - {series: 'nodosum_node_info{job="nodosum",instance="m1",cluster="eu",exported_cluster="mail"}', values: '1x20'}
    promql_expr_test:
      - expr: 'count by (alertname, exported_app) (ALERTS{alertname=~"NodosumNotDelivered|NodosumPartition", alertstate="firing"})'
        eval_time: 18m
        exp_samples: [{labels: '{alertname="NodosumNotDelivered", exported_app="mail"}', value: 1}]
    alert_rule_test:
      - alertname: NodosumRequestsFail
        eval_time: 18m
        exp_alerts:
          - exp_labels: {job: nodosum, instance: n1, app: web, exported_app: billing, severity: warning}
            exp_annotations:
              summary: "n1: 100% of the requests of billing fail"
              description: "The label outcome shows how: timeout, error, disconnected, abandoned."
