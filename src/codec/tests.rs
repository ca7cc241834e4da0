//! Tests of what the formats share, and helpers for the tests of each.

use std::hash::{BuildHasher, RandomState};

use super::{
    Encoder, Format, MAX_PAYLOAD_BYTES, MAX_REFERENCES, MAX_SCHEMA_BYTES, Options, Reference,
    Schema,
    json::Tape,
    limits::{MAX_DEPTH, MAX_VALUES},
    number::{Number, write_decimal},
    schema_id, time,
};

/// A xorshift generator. `CODEC_SEED` repeats a run.
pub struct Dice(u64);

impl Dice {
    pub fn new() -> Dice {
        let given = std::env::var("CODEC_SEED").map(|seed| seed.parse().unwrap());
        let seed = given.unwrap_or_else(|_| RandomState::new().hash_one(0));
        println!("CODEC_SEED={seed}");
        Dice(seed | 1)
    }

    pub fn bits(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    pub fn below(&mut self, end: usize) -> usize {
        (self.bits() >> 8) as usize % end
    }

    /// Each length in bits is equally likely.
    pub fn long(&mut self) -> i64 {
        self.bits() as i64 >> self.below(64)
    }

    /// Returns a JSON string.
    pub fn string(&mut self) -> String {
        let all = [
            'a', 'Z', ' ', '"', '\\', '\n', '\0', 'é', '€', '😀', '{', '[',
        ];
        let text: String = (0..self.below(40)).map(|_| all[self.below(12)]).collect();
        serde_json::to_string(&text).unwrap()
    }

    /// Changes, removes or adds a byte after the first `kept`, or cuts the end off.
    pub fn damage(&mut self, bytes: &mut Vec<u8>, kept: usize) {
        let (at, byte) = (kept + self.below(bytes.len() - kept), self.bits() as u8);
        match self.below(4) {
            0 => bytes[at] = byte,
            1 => drop(bytes.remove(at)),
            2 => bytes.insert(at, byte),
            _ => bytes.truncate(at),
        }
    }
}

pub fn references(all: &[(&str, &str)]) -> Vec<Reference> {
    let reference = |(name, text): &(&str, &str)| Reference {
        name: name.to_string(),
        text: text.to_string(),
    };
    all.iter().map(reference).collect()
}

pub fn encoder(format: Format, text: &str) -> Encoder {
    let schema = Schema::compile(format, text, &[]).unwrap();
    Encoder::new(&schema, 7, &Options::default()).unwrap()
}

pub fn dropping(encoder: &Encoder) -> Encoder {
    let options = Options {
        drop_unknown_fields: true,
        ..Options::default()
    };
    Encoder::new(encoder.schema(), 7, &options).unwrap()
}

pub fn schema_error(format: Format, text: &str) -> String {
    Schema::compile(format, text, &[]).unwrap_err().to_string()
}

/// Returns the record without its header.
#[track_caller]
pub fn body(encoder: &Encoder, json: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let result = encoder.encode(json.as_bytes(), &mut out);
    assert!(result.is_ok(), "{json}: {}", result.unwrap_err());
    assert_eq!(out[..5], [0, 0, 0, 0, 7]);
    out.split_off(5)
}

/// Returns the JSON, or the error.
pub fn decoded(encoder: &Encoder, body: &[u8]) -> Result<String, String> {
    let mut out = b"[".to_vec();
    let record = [&[0, 0, 0, 0, 7], body].concat();
    if let Err(mismatch) = encoder.schema().decode(&record, &mut out) {
        assert_eq!(out, b"[");
        return Err(mismatch.to_string());
    }
    serde_json::from_slice::<&serde_json::value::RawValue>(&out[1..]).unwrap();
    Ok(String::from_utf8(out.split_off(1)).unwrap())
}

#[track_caller]
pub fn round_trip(encoder: &Encoder, json: &str) -> String {
    decoded(encoder, &body(encoder, json)).unwrap()
}

#[track_caller]
pub fn refusal(encoder: &Encoder, json: &str) -> String {
    let mut out = vec![9];
    let result = encoder.encode(json.as_bytes(), &mut out);
    assert_eq!(out, [9], "{json} was accepted");
    result.unwrap_err().to_string()
}

#[track_caller]
pub fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}

#[test]
fn parser_accepts_what_serde_json_accepts() {
    let (mut dice, mut tape) = (Dice::new(), Tape::default());
    let mut accepted = 0;
    for _ in 0..5000 {
        let text = dice.string();
        let json = format!(r#" {{"a": [-1.5e+1, 0, true, null, {{}}], "\ud83d\ude00\/": {text}}}"#);
        let document = tape.parse(json.as_bytes()).unwrap();
        let expected: String = serde_json::from_str(&text).unwrap();
        assert_eq!(document.root().get("😀/").unwrap().text(), expected);
        let mut json = json.into_bytes();
        dice.damage(&mut json, 0);
        let is_json = serde_json::from_slice::<serde_json::Value>(&json).is_ok();
        assert_eq!(
            tape.parse(&json).is_ok(),
            is_json,
            "{}",
            json.escape_ascii()
        );
        accepted += usize::from(is_json);
    }
    assert!(accepted > 200, "{accepted}");
    for json in [
        "",
        "[1,]",
        "{\"a\":1,}",
        "01",
        "1.",
        "-",
        "\"\\ud83d\"",
        "\"\\u+123\"",
        "1 2",
    ] {
        assert!(tape.parse(json.as_bytes()).is_err(), "{json}");
    }
}

#[test]
fn decimals_are_twos_complement_of_any_length() {
    let mut dice = Dice::new();
    for round in 0..2000 {
        let wide = (i128::from(dice.long()) << 64 | i128::from(dice.bits())) >> dice.below(128);
        let wide = if round < 600 { round - 300 } else { wide };
        let (mut bytes, mut text) = (Vec::new(), Vec::new());
        let number = format!("{wide}e-3");
        Number::parse(&number)
            .unwrap()
            .write_unscaled(39, 3, &mut bytes)
            .unwrap();
        let bits = 129
            - if wide < 0 {
                wide.leading_ones()
            } else {
                wide.leading_zeros()
            };
        assert_eq!(
            bytes,
            wide.to_be_bytes()[16 - bits.div_ceil(8) as usize..],
            "{wide}"
        );
        write_decimal(&mut text, &bytes, 3).unwrap();
        let (sign, size) = (if wide < 0 { "-" } else { "" }, wide.unsigned_abs());
        assert_eq!(
            text,
            format!("{sign}{}.{:03}", size / 1000, size % 1000).as_bytes()
        );
    }
    for (bytes, scale, expected) in [(&[12][..], -2, "1200"), (&[0], -2, "0"), (&[], 1, "0.0")] {
        let mut text = Vec::new();
        write_decimal(&mut text, bytes, scale).unwrap();
        assert_eq!(text, expected.as_bytes());
    }
}

#[test]
fn dates_agree_with_jiff() {
    let mut dice = Dice::new();
    for _ in 0..3000 {
        let days = dice.below(3_652_059) as i64 - 719_162;
        let date = jiff::civil::date(1970, 1, 1) + jiff::Span::new().days(days);
        let mut text = Vec::new();
        time::write_date(&mut text, days).unwrap();
        assert_eq!(text, format!("\"{date}\"").as_bytes());
        assert_eq!(time::date(&date.to_string()), Some(days));
    }
}

#[test]
fn payloads_beyond_a_limit_are_refused_in_each_format() {
    let nested = |depth| {
        format!(
            "{}{{}}{}",
            r#"{"a":"#.repeat(depth - 1),
            "}".repeat(depth - 1)
        )
    };
    let avro = r#"{"type":"record","name":"R","fields":[{"name":"a","type":["null","R"]}]}"#;
    let encoders = [
        encoder(Format::Avro, avro),
        encoder(Format::Protobuf, "message R { optional R a = 1; }"),
        encoder(Format::JsonSchema, r##"{"properties":{"a":{"$ref":"#"}}}"##),
    ];
    for encoder in &encoders {
        assert_has(
            &round_trip(encoder, &nested(MAX_DEPTH)),
            &r#"{"a":"#.repeat(63),
        );
        assert_has(
            &refusal(encoder, &nested(MAX_DEPTH + 1)),
            "limit of 64 levels",
        );
        assert_has(
            &refusal(encoder, &"[".repeat(1 << 20)),
            "limit of 64 levels",
        );
        assert_has(
            &refusal(encoder, &" ".repeat(MAX_PAYLOAD_BYTES + 1)),
            "limit of 16 MiB",
        );
        assert_eq!(
            refusal(encoder, "{\n  a}"),
            "$: not JSON at line 2, column 3"
        );
    }
    let many = format!("[{}0]", "0,".repeat(MAX_VALUES));
    assert_has(&refusal(&encoders[0], &many), "limit of 1000000 values");
}

#[test]
fn schemas_beyond_a_limit_are_refused_in_each_format() {
    for (format, opening) in [
        (Format::Avro, r#"{"type":"array","items":"#),
        (
            Format::Protobuf,
            "/* } **/ option (a) = { b: \"}\\\"}\" // }\n",
        ),
        (Format::JsonSchema, r#"{"not":"#),
    ] {
        assert_has(
            &schema_error(format, &opening.repeat(10_000)),
            "limit of 64 levels",
        );
        assert_has(
            &schema_error(format, &" ".repeat(MAX_SCHEMA_BYTES + 1)),
            "limit of 1 MiB",
        );
        let names: Vec<_> = (0..=MAX_REFERENCES).map(|n| n.to_string()).collect();
        let many: Vec<_> = names.iter().map(|name| (name.as_str(), "")).collect();
        let error = Schema::compile(format, "", &references(&many)).unwrap_err();
        assert_has(&error.to_string(), "limit of 100 others");
    }
}

#[test]
fn a_key_is_text() {
    let one = r#"{"type":"record","name":"K","fields":[{"name":"id","type":"long"}]}"#;
    let two = "message K { optional int32 a = 1; optional string b = 2; }";
    let wrapped = "message K { optional string id = 1; }";
    let check = |format, schema, key: &[u8], expected: Result<&[u8], &str>| {
        let (encoder, mut record, mut text) = (encoder(format, schema), Vec::new(), Vec::new());
        match (encoder.encode_key(key, &mut record), expected) {
            (Ok(()), Ok(expected)) => {
                assert_eq!(schema_id(&record), Some(7));
                encoder.schema().decode_key(&record, &mut text).unwrap();
                assert_eq!(text, expected, "{schema}");
            }
            (Err(error), Err(expected)) => assert_has(&error.to_string(), expected),
            (result, _) => panic!("{schema}: {result:?}"),
        }
    };
    for key in [&b"a \"b\""[..], b"12", b"null", b"{\"a\": 1}", b"{", b""] {
        check(Format::Avro, r#""string""#, key, Ok(key));
        check(Format::JsonSchema, r#"{"type":"string"}"#, key, Ok(key));
    }
    check(Format::Avro, r#""bytes""#, b"\xffabc", Ok(b"\xffabc"));
    check(Format::Avro, r#""string""#, b"\xff", Err("not UTF-8"));
    check(Format::Avro, r#""int""#, b"-12", Ok(b"-12"));
    check(Format::Avro, r#""boolean""#, b"true", Ok(b"true"));
    check(
        Format::Avro,
        r#""long""#,
        b"007",
        Err("expected a whole number"),
    );
    check(Format::Avro, one, b"12", Ok(br#"{"id":12}"#));
    check(Format::Avro, one, br#"{"id": 12}"#, Ok(br#"{"id":12}"#));
    check(
        Format::Avro,
        one,
        b"x",
        Err("$.id: expected a whole number"),
    );
    check(
        Format::JsonSchema,
        r#"{"type":"integer"}"#,
        b"12",
        Ok(b"12"),
    );
    check(Format::Protobuf, wrapped, b"12", Ok(br#"{"id":"12"}"#));
    check(
        Format::Protobuf,
        two,
        br#"{"b":"x","a":1}"#,
        Ok(br#"{"a":1,"b":"x"}"#),
    );
    check(
        Format::Protobuf,
        two,
        br#"{"c":1}"#,
        Err("$.c: the schema has no such field"),
    );
    check(
        Format::Protobuf,
        two,
        b"12",
        Err("expected an object for K"),
    );
}

#[test]
fn options_that_a_format_lacks_are_refused() {
    let schema = Schema::compile(Format::JsonSchema, "{}", &[]).unwrap();
    for (message, drop_unknown_fields, expected) in [
        (Some("A".to_owned()), false, "only for Protobuf"),
        (None, true, "additionalProperties"),
    ] {
        let options = Options {
            message,
            drop_unknown_fields,
            ..Options::default()
        };
        assert_has(
            &Encoder::new(&schema, 1, &options).unwrap_err().to_string(),
            expected,
        );
    }
    for record in [&b"{\"a\": 1}"[..], &[0, 0, 0, 1]] {
        assert_eq!(schema_id(record), None);
        assert!(schema.decode(record, &mut Vec::new()).is_err());
    }
}

#[test]
fn a_summary_has_the_schemas_names_and_nothing_of_the_event() {
    let avro = r#"{"type":"record","name":"R","fields":[{"name":"m","type":{"type":"map","values":"long"}}]}"#;
    let protobuf = r#"syntax = "proto3"; message R { map<string, int64> m = 1; }"#;
    let json = r#"{"additionalProperties":false,"properties":{"m":{"additionalProperties":{"type":"integer"}}}}"#;
    for (format, schema) in [
        (Format::Avro, avro),
        (Format::Protobuf, protobuf),
        (Format::JsonSchema, json),
    ] {
        for (payload, path) in [
            (r#"{"m":{"ann":"ann"}}"#, "$.m.*: "),
            (r#"{"m":{"4711":"ann"}}"#, "$.m.*: "),
            (r#"{"m":{"ann":1,"ann":1}}"#, ".*: "),
            (r#"{"m":{},"ann":1}"#, "$.*: "),
        ] {
            let encoded = encoder(format, schema).encode(payload.as_bytes(), &mut Vec::new());
            let summary = encoded.unwrap_err().summary();
            assert_has(&summary, path);
            assert!(
                !summary.contains("ann") && !summary.contains("4711"),
                "{summary}"
            );
        }
    }
}
