-- The columns of a consumer's dead letter d that its retry needs.
d.id, d.attempts, d.event_id, d.shared_id, d.event_type, d."offset", d.key, d.headers, d.value,
(extract(epoch FROM d.record_at) * 1000)::bigint AS at,
d.error_code IS NOT DISTINCT FROM 'version_gap' AS is_gap, d.is_accepted, d.may_lack_version
