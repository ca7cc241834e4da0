use crate::codec::{
    Format, Schema,
    tests::{assert_has, body, decoded, encoder, references, refusal, schema_error},
};

#[test]
fn a_payload_that_fits_is_sent_unchanged() {
    let schema = encoder(Format::JsonSchema, r#"{"type":"object"}"#);
    let json = r#"{"b": 1.50, "a": 123456789012345678901234567890}"#;
    assert_eq!(body(&schema, json), json.as_bytes());
    assert_eq!(decoded(&schema, json.as_bytes()).unwrap(), json);
    assert_has(&decoded(&schema, b"{").unwrap_err(), "not JSON");
}

#[test]
fn an_error_names_the_path_and_quotes_no_value() {
    let schema = r#"{"additionalProperties":false,"properties":{
        "at":{"format":"date-time"},
        "price":{"multipleOf":0.01},
        "lines":{"oneOf":[{"type":"null"},{"type":"array","items":{
            "required":["n"],"properties":{"n":{"type":"integer"}}}}]}}}"#;
    let schema = encoder(Format::JsonSchema, schema);
    body(
        &schema,
        r#"{"at":"2026-01-31T12:30:00.5+00:00","price":19.99}"#,
    );
    for (json, expected) in [
        (
            r#"{"lines":[{"n":"secret"}]}"#,
            r#"$.lines[0].n: the value is not of type "integer""#,
        ),
        (r#"{"lines":[{}]}"#, "$.lines[0].n: the field is missing"),
        (r#"{"lines":"secret"}"#, "$.lines: the value is not valid"),
        (
            r#"{"at":"secret"}"#,
            "$.at: the value is not a \"date-time\"",
        ),
        (
            r#"{"price":19.995}"#,
            "$.price: the value is not a multiple",
        ),
        (r#"{"x":"secret"}"#, "$.x: the schema has no such field"),
        (
            r#"{"lines":"secret","lines":null}"#,
            "$.lines: the field occurs twice",
        ),
    ] {
        let error = refusal(&schema, json);
        assert_has(&error, expected);
        assert!(!error.contains("secret"), "{error}");
    }
    assert_has(
        &schema_error(Format::JsonSchema, r#"{"type":"text"}"#),
        "$.type: ",
    );
}

#[test]
fn a_ref_leads_to_a_reference_and_nowhere_else() {
    let int = r#"{"type":"integer"}"#;
    for (id, target, name) in [
        ("", "n.json", "n.json"),
        ("", "../n.json", "../n.json"),
        ("", "https://example.invalid/n", "https://example.invalid/n"),
        (
            r#""$id":"https://example.invalid/a/order","#,
            "n.json",
            "n.json",
        ),
    ] {
        let text = format!(r#"{{{id}"items":{{"$ref":"{target}"}}}}"#);
        let others = references(&[(name, int)]);
        let schema = Schema::compile(Format::JsonSchema, &text, &others).unwrap();
        assert_eq!(schema.validate(b"[1]"), Ok(()));
        assert_eq!(schema.validate(b"[1,true]").unwrap_err().path(), "$[1]");
        assert_has(
            &schema_error(Format::JsonSchema, &text),
            "nothing is fetched",
        );
    }
}

#[test]
fn files_refer_to_each_other_by_path_or_id() {
    let order = r#"{"properties":{"n":{"$ref":"../common/my%20types.json#/$defs/n"},
        "s":{"$ref":"urn:shop:s"}}}"#;
    let unrelated = " ".repeat(2 << 20);
    let files = references(&[
        ("Order placed/1.json", order),
        (
            "common/my types.json",
            "\u{feff}{\"$defs\":{\"n\":{\"$ref\":\"n.json\"}}}\r\n",
        ),
        ("common/n.json", r#"{"type":"integer"}"#),
        ("s.json", r#"{"$id":"urn:shop:s","type":"string"}"#),
        ("large.json", &unrelated),
        ("a/lost.json", r#"{"$ref":"s.json"}"#),
        ("greedy.json", r#"{"$ref":"large.json"}"#),
    ]);
    let schema = Schema::compile_file("Order placed/1.json", &files).unwrap();
    assert_eq!(schema.validate(br#"{"n":1,"s":""}"#), Ok(()));
    assert_eq!(schema.validate(br#"{"n":""}"#).unwrap_err().path(), "$.n");
    assert_eq!(schema.validate(br#"{"s":1}"#).unwrap_err().path(), "$.s");
    for (name, expected) in [
        ("a/lost.json", "no file of the folder"),
        ("greedy.json", "limit of 1 MiB"),
        ("none.json", "there is no file none.json"),
    ] {
        assert_has(
            &Schema::compile_file(name, &files).unwrap_err().to_string(),
            expected,
        );
    }
}

#[test]
fn a_recursive_schema_refuses_a_deep_payload_quickly() {
    let branch = |kind| {
        format!(
            r##"{{"type":"object","properties":{{"a":{{"$ref":"#"}},"z":{{"type":"{kind}"}}}}}}"##
        )
    };
    let either = format!(
        r#"{{"anyOf":[{},{}]}}"#,
        branch("integer"),
        branch("string")
    );
    let schema = encoder(Format::JsonSchema, &either);
    let nested = |depth, last| {
        format!(
            "{}{last}{}",
            r#"{"a":"#.repeat(depth),
            r#","z":""}"#.repeat(depth)
        )
    };
    body(&schema, &nested(60, "{}"));
    assert_has(&refusal(&schema, &nested(3, "1")), "$.a.a.a: ");
    assert_has(&refusal(&schema, &nested(60, "1")), "to find the field");
}

#[test]
fn references_cannot_overflow_the_stack_or_multiply() {
    let chain = |length: usize, link: &str, last: &str| {
        let links = (0..length).map(|n| {
            let next = format!(r##"{{"$ref":"#/definitions/d{}"}}"##, n + 1);
            format!(r#""d{n}":{},"#, link.replace("NEXT", &next))
        });
        let links: String = links.collect();
        format!(r##"{{"$ref":"#/definitions/d0","definitions":{{{links}"d{length}":{last}}}}}"##)
    };
    for (schema, expected) in [
        (chain(1500, "NEXT", "{}"), "inside each other"),
        (
            chain(8, r#"{"anyOf":[NEXT,NEXT,NEXT,NEXT]}"#, "{}"),
            "10000 subschemas",
        ),
        (
            chain(1, r#"{"not":NEXT}"#, r##"{"$ref":"#"}"##),
            "back to itself",
        ),
        (chain(2001, r#"{"items":NEXT}"#, "{}"), "2000 places"),
    ] {
        assert_has(&schema_error(Format::JsonSchema, &schema), expected);
    }
    // The longest chain at each level of the deepest payload.
    let longest = chain(
        10,
        r#"{"anyOf":[NEXT,false]}"#,
        r##"{"type":"array","items":{"$ref":"#"}}"##,
    );
    let schema = encoder(Format::JsonSchema, &longest);
    let nested = |last| format!("{}{last}{}", "[".repeat(64), "]".repeat(64));
    body(&schema, &nested(""));
    refusal(&schema, &nested("1"));
}
