-- Whether a consumer's dead letter needs an operator's decision, which a replay of all does not give.
coalesce(error_code IN ('older_than_inbox', 'reused_id', 'version_gap', 'version_late'), false)
