# Example alert rules for one book. Adapt the thresholds, and the job name in the first rule.
# Every gateway reports the whole book, so the rules take the maximum over instances, never the sum.
groups:
  - name: agentbook
    rules:
      - alert: AgentbookUnreachable
        expr: absent(up{job="agentbook"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No gateway can read the book, so the other alerts cannot fire. Run `agentbook server status`.

      - alert: AgentbookReplicaDown
        expr: max by (job, server) (agentbook_degraded_streams{reason=~"offline|lagging"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "NATS server {{ $labels.server }} is offline or lags, so one more failure can stop every run. Run `agentbook doctor`."

      - alert: AgentbookStreamsDegraded
        expr: max by (job, reason) (agentbook_degraded_streams{reason=~"no_leader|missing"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} streams lack a leader or a replica ({{ $labels.reason }}). Run `agentbook doctor`."

      - alert: AgentbookRunsHalted
        expr: max by (job, reason) (agentbook_halts) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} runs need an operator ({{ $labels.reason }}). Run `agentbook pending`."

      # A failed run has ended, so it is not among the halts.
      - alert: AgentbookRunsFailed
        expr: max by (job, status) (agentbook_runs{status=~"failed|aborted"} - min_over_time(agentbook_runs[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} runs have {{ $labels.status }} in the last hour. Run `agentbook runs --status {{ $labels.status }}`."

      - alert: AgentbookNobodyAnswers
        expr: max by (job, kind) (agentbook_oldest_wait_seconds{kind=~"approval|question"}) > 4 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The oldest {{ $labels.kind }} has waited for {{ $value | humanizeDuration }}."

      - alert: AgentbookTasksNotTaken
        expr: max by (job) (agentbook_oldest_task_seconds) > 60
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Workers are missing or overloaded. Run `agentbook server status`.

      - alert: AgentbookWorkersCrashing
        expr: max by (job) (increase(agentbook_takeovers_total[15m])) > 100
        labels: {severity: warning}
        annotations:
          summary: Many turns were interrupted. Check the workers' logs.

      - alert: AgentbookDeadLetters
        expr: max by (job) (agentbook_dead_letters) > 0
        labels: {severity: warning}
        annotations:
          summary: Some messages could not be processed. Run `agentbook server dead-letters`.

      - alert: AgentbookCostHigh
        expr: sum by (job) (max by (job, model) (increase(agentbook_cost_total[1h]))) > 20
        labels: {severity: warning}
        annotations:
          summary: 'Models cost {{ $value | printf "%.2f" }} in the last hour.'
