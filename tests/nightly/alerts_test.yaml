# Input of `promtool test rules`, which tests/nightly/deploy_files runs.
rule_files: [../../examples/deploy/alerts.yaml]
tests:
  - name: a healthy system raises no alert
    interval: 1m
    input_series:
      - {series: 'quorate_role{job="quorate",role="leader"}', values: '1x30'}
      - {series: 'up{job="quorate"}', values: '1x30'}
      - {series: 'quorate_follower_lag_entries', values: '3x30'}
      - {series: 'quorate_disk_sync_seconds{quantile="0.99"}', values: '0.002x30'}
      - {series: 'quorate_disk_full', values: '0x30'}
      - {series: 'quorate_elections_total', values: '9x30'}
      - {series: 'quorate_connection_events_total{event="wrong_cluster"}', values: '0x30'}
      - {series: 'up{job="quorate-workers"}', values: '1x30'}
      - {series: 'quorate_app_calls_total{outcome="declared"}', values: '0+100x30'}
      - {series: 'quorate_app_calls_total{outcome="error"}', values: '0+1x30'}
      - {series: 'quorate_app_lateness_seconds_bucket{le="5.0"}', values: '0+10x30'}
      - {series: 'quorate_app_lateness_seconds_bucket{le="15.0"}', values: '0+10x30'}
      - {series: 'quorate_app_lateness_seconds_bucket{le="+Inf"}', values: '0+10x30'}
      - {series: 'quorate_app_events_total{event="overloaded"}', values: '4x30'}
      - {series: 'quorate_app_events_total{event="set_aside"}', values: '0x30'}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 30m
        exp_samples: []
  - name: every alert fires on its fault
    interval: 1m
    input_series:
      - {series: 'quorate_role{job="quorate",role="leader"}', values: '0x30'}
      - {series: 'up{job="quorate"}', values: '0x30'}
      - {series: 'quorate_follower_lag_entries', values: '0+5000x30'}
      - {series: 'quorate_disk_sync_seconds{quantile="0.99"}', values: '0.1x30'}
      - {series: 'quorate_disk_full', values: '1x30'}
      - {series: 'quorate_elections_total', values: '0+1x30'}
      - {series: 'quorate_connection_events_total{event="wrong_cluster"}', values: '0+1x30'}
      - {series: 'up{job="quorate-workers"}', values: '0x30'}
      - {series: 'quorate_app_calls_total{outcome="declared"}', values: '0+100x30'}
      - {series: 'quorate_app_calls_total{outcome="error"}', values: '0+10x30'}
      - {series: 'quorate_app_lateness_seconds_bucket{le="5.0"}', values: '0+5x30'}
      - {series: 'quorate_app_lateness_seconds_bucket{le="15.0"}', values: '0+10x30'}
      - {series: 'quorate_app_lateness_seconds_bucket{le="+Inf"}', values: '0+10x30'}
      - {series: 'quorate_app_events_total{event="overloaded"}', values: '0+1x30'}
      - {series: 'quorate_app_events_total{event="set_aside"}', values: '_x20 1x10'}
    promql_expr_test:
      - expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 30m
        exp_samples: [{labels: "{}", value: 13}]
