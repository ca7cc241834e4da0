-- Whether a dead letter only waits for another event, and has not failed itself.
coalesce(status = 'held' OR error_code = 'version_gap' OR status = 'replaying' AND error_class IS NULL, false)
