//! The producer's properties, and the rules for new topics.

use super::*;

#[test]
fn the_codec_is_the_connectors_or_the_workers_or_none() {
    let gzip = Some("bootstrap.servers=k:1\nproducer.compression.type=gzip");
    for (connector, worker, codec) in [
        ("", None, None),
        ("", gzip, Some("gzip")),
        (
            "producer.override.compression.type=snappy",
            gzip,
            Some("snappy"),
        ),
        ("producer.override.compression.type=${CODEC}", None, None),
    ] {
        let config = import(&properties(connector), worker).toml();
        assert_eq!(
            config["kafka"]["properties"]["compression.type"].as_str(),
            codec
        );
    }
}

#[test]
fn the_producers_properties_become_librdkafkas() {
    let worker = format!(
        "bootstrap.servers=SASL_SSL://a:1, b:2
        producer.linger.ms=5
        producer.acks=1
        producer.security.protocol=SASL_SSL
        producer.sasl.mechanism=SCRAM-SHA-512
        producer.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \\
            username=\"connect\" password=\"{SECRET}\";"
    );
    let more = "producer.override.linger.ms=20\nproducer.override.max.request.size=2000000\nproducer.override.send.buffer.bytes=-1
        topic.creation.default.partitions=6";
    let found = import(&properties(more), Some(&worker));
    let expected = json!({
        "brokers": "a:1,b:2",
        "properties": {
            "linger.ms": "20",
            "message.max.bytes": "2000000",
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.username": "connect",
        },
        "property_files": {"sasl.password": "kafka-password"},
        "create_topics": {"partitions": 6, "limit": 100},
    });
    assert_eq!(
        (&found.toml()["kafka"], found.count(Level::Fail)),
        (&expected, 0)
    );
    with("producer.override.ssl.truststore.location=/a.jks").assert_says(
        "producer.override.ssl.truststore.location",
        Level::Fail,
        "keytool",
    );
    let msk = "bootstrap.servers=b-1.a.c2.kafka.eu-west-1.amazonaws.com:9098\nproducer.security.protocol=SASL_SSL\nproducer.sasl.mechanism=AWS_MSK_IAM";
    assert_eq!(
        import(&properties(""), Some(msk)).toml()["kafka"]["token"]["aws_msk"],
        "eu-west-1"
    );
}

#[test]
fn the_default_rules_for_new_topics_are_kept() {
    let rules = "topic.creation.default.partitions=-1
        topic.creation.default.replication.factor=3
        topic.creation.default.cleanup.policy=compact
        topic.creation.groups=big
        topic.creation.big.partitions=60";
    let found = with(rules);
    let expected = json!({"replicas": 3, "limit": 100, "config": {"cleanup.policy": "compact"}});
    assert_eq!(
        found.toml()["kafka"],
        json!({"create_topics": expected, "properties": {"message.max.bytes": "1048576"}})
    );
    found.assert_says("topic.creation.big.partitions", Level::Warn, "no groups");
    let worker = "bootstrap.servers=a:1\ntopic.creation.enable=false";
    let off = import(&properties(rules), Some(worker));
    assert!(off.toml()["kafka"].get("create_topics").is_none());
    let key = "topic.creation.default.partitions";
    with(&format!("{key}=0")).assert_says(key, Level::Fail, "neither -1");
}
