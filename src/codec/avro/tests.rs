use crate::codec::{
    Encoder, Format, Options, Schema,
    tests::{
        Dice, assert_has, body, decoded, dropping, encoder, references, refusal, round_trip,
        schema_error,
    },
};

const MONEY: &str = r#"{"type":"bytes","logicalType":"decimal","precision":6,"scale":2}"#;

fn avro(schema: &str) -> Encoder {
    encoder(Format::Avro, schema)
}

fn logical(base: &str, name: &str) -> String {
    format!(r#"{{"type":"{base}","logicalType":"{name}"}}"#)
}

/// A field's type may be followed by more of its attributes.
fn record(name: &str, fields: &[(&str, &str)]) -> String {
    let field = |(name, kind): &(&str, &str)| format!(r#"{{"name":"{name}","type":{kind}}}"#);
    let fields = fields.iter().map(field).collect::<Vec<_>>().join(",");
    format!(r#"{{"type":"record","name":"{name}","fields":[{fields}]}}"#)
}

/// Each line is a payload, and after ` => ` what it decodes as; `refused` is a mismatch.
#[track_caller]
fn check(schema: &str, lines: &str) {
    let encoder = avro(schema);
    for line in lines.trim().lines().map(str::trim) {
        match line.split_once(" => ").unwrap_or((line, line)) {
            (json, "refused") => assert_has(&refusal(&encoder, json), "$: expected "),
            (json, error) if error.starts_with('$') => assert_has(&refusal(&encoder, json), error),
            (json, expected) => assert_eq!(round_trip(&encoder, json), expected, "{schema}"),
        }
    }
}

#[test]
fn bytes_are_those_of_the_specification() {
    let test = record("test", &[("a", r#""long""#), ("b", r#""string""#)]);
    assert_eq!(body(&avro(&test), r#"{"b":"foo","a":27}"#), b"\x36\x06foo");
    let longs = avro(r#"{"type":"array","items":"long"}"#);
    assert_eq!(
        body(&longs, "[3,27,-64,64]"),
        [8, 6, 0x36, 0x7f, 0x80, 1, 0]
    );
    assert_eq!(decoded(&longs, &[1, 2, 6, 2, 0x36, 0]).unwrap(), "[3,27]");
    assert_eq!(body(&avro(r#"["null","string"]"#), r#""a""#), b"\x02\x02a");
    assert_eq!(body(&avro(MONEY), r#""12.34""#), [4, 0x04, 0xd2]);
    let fixed = r#"{"type":"fixed","name":"F","size":3,"logicalType":"decimal","precision":9}"#;
    assert_eq!(body(&avro(fixed), "-2"), [0xff, 0xff, 0xfe]);
    check(fixed, "8388607\n-8388608\n8388608 => refused");
    assert_eq!(
        body(&avro(&logical("bytes", "big-decimal")), "1.20"),
        [6, 2, 120, 4]
    );
    let millis = avro(&logical("long", "timestamp-millis"));
    assert_eq!(
        body(&millis, r#""2000-01-01T12:00:00+02:00""#),
        body(&millis, "946720800000")
    );
}

#[test]
fn a_schema_of_only_bytes_writes_no_length() {
    let bytes = avro(r#""bytes""#);
    let long = format!("\"{}\"", "////".repeat(100));
    assert_eq!(body(&bytes, &long), [0xff; 300]);
    assert_eq!(decoded(&bytes, &[0xff; 300]).unwrap(), long);
    let mut key = Vec::new();
    bytes.encode_key(b"ab", &mut key).unwrap();
    assert_eq!(key, b"\0\0\0\0\x07ab");
    let optional = avro(r#"["null","bytes"]"#);
    assert_eq!(body(&optional, r#""AP8=""#), [2, 4, 0, 0xff]);
}

#[test]
fn numbers_are_exact_or_refused() {
    check(
        MONEY,
        r#"9999.99
        -0.01
        "12.3" => 12.30
        12.340000 => 12.34
        1.2e3 => 1200.00
        -0.000e99999999999999999999 => 0.00
        12.345 => $: expected a decimal with at most 4 digits before the point and 2 after it, found 12.345
        10000 => refused
        1e99999999999999999999 => refused
        1e-99999999999999999999 => refused
        "NaN" => refused
        "" => refused"#,
    );
    let widest = r#"{"type":"bytes","logicalType":"decimal","precision":1000,"scale":500}"#;
    check(widest, &format!("-{0}.{0}", "9".repeat(500)));
    check(
        r#""long""#,
        r#"9223372036854775807
        "-9223372036854775808" => -9223372036854775808
        1.0e2 => 100
        9223372036854775808 => refused
        1.5 => refused
        true => refused"#,
    );
    check(
        r#""int""#,
        "-2147483648\n2147483648 => refused\n\"1\" => refused\nnull => refused",
    );
    check(
        r#""double""#,
        r#"0.1
        -0.0
        "-Infinity"
        "NaN"
        9007199254740992 => 9007199254740992.0
        1234567890123456800 => 1.2345678901234568e18
        9007199254740993 => refused
        1e309 => refused
        1e-400 => refused
        "1.5" => refused"#,
    );
    check(r#""float""#, "0.1\n16777217 => refused\n1e39 => refused");
}

#[test]
fn the_usual_mistakes_of_sql_get_advice() {
    let millis = logical("long", "timestamp-millis");
    for schema in [format!(r#"["null",{millis}]"#), millis] {
        let now = r#""2026-01-31T12:30:00.123456+00:00""#;
        assert_has(
            &refusal(&avro(&schema), now),
            "time_precision = \"truncate\"",
        );
    }
    for schema in [r#""string""#, r#"["null","string"]"#] {
        assert_has(&refusal(&avro(schema), "12"), "cast it to text");
    }
}

#[test]
fn times_lose_no_digit_and_guess_no_zone() {
    check(
        &logical("long", "timestamp-millis"),
        r#""2026-01-31T12:30:00.12+00:00" => "2026-01-31T12:30:00.120Z"
        "2026-01-31 12:30:00.123000-05" => "2026-01-31T17:30:00.123Z"
        "1890-01-01T00:53:28+00:53:28" => "1890-01-01T00:00:00Z"
        "1969-12-31T23:59:59.999Z"
        "9999-12-31T23:59:59.999Z"
        9223372036854775807
        "2026-01-31T12:30:00.1234Z" => refused
        "2026-01-31T12:30:00" => refused
        "2026-02-29T12:30:00Z" => refused
        "2016-12-31T23:59:60Z" => refused
        "0044-03-15T00:00:00+00:00 BC" => refused
        "infinity" => refused
        1.5 => refused"#,
    );
    check(
        &logical("long", "timestamp-nanos"),
        r#""1677-09-21T00:12:43.145224192Z"
        "2263-01-01T00:00:00Z" => refused"#,
    );
    check(
        &logical("long", "local-timestamp-micros"),
        r#""2026-01-31T12:30:00.000001"
        "2026-01-31T12:30" => "2026-01-31T12:30:00"
        "2026-01-31T12:30:00Z" => refused"#,
    );
    check(
        &logical("int", "date"),
        r#""2024-02-29"
        -1 => "1969-12-31"
        "0000-00-00" => refused
        "2026-13-01" => refused
        "2026-01-31T00:00:00" => refused"#,
    );
    check(
        &logical("int", "time-millis"),
        r#""23:59:59.999"
        "24:00:00" => refused
        "12:00:00+01" => refused
        86400000 => refused"#,
    );
}

#[test]
fn strings_carry_bytes_uuids_and_symbols() {
    check(
        r#""bytes""#,
        r#""AP8="
        ""
        "\\x00fF" => "AP8="
        "AAAA\nAP8=" => "AAAAAP8="
        "hello" => refused
        "\\x0" => refused"#,
    );
    check(
        r#"{"type":"fixed","name":"F","size":2}"#,
        "\"AP8=\"\n\"AAAA\" => refused",
    );
    let uuids = r#""0190c5a2-7b1e-7c3d-8f4a-0123456789ab"
        "0190c5a2-7b1e-7c3d-8f4a-0123456789ag" => refused
        "0190c5a27b1e7c3d8f4a0123456789ab" => refused"#;
    check(&logical("string", "uuid"), uuids);
    check(
        r#"{"type":"fixed","name":"U","size":16,"logicalType":"uuid"}"#,
        uuids,
    );
    check(
        r#"{"type":"enum","name":"E","symbols":["OPEN","PAID"],"default":"OPEN"}"#,
        r#""PAID"
        "a secret that is long" => $: expected one of OPEN, PAID, found "a secret tha...""#,
    );
    check(r#""string""#, "12 => refused");
}

#[test]
fn an_error_names_the_path() {
    let line = record("Line", &[("price", MONEY)]);
    let lines = format!(r#"["null",{{"type":"array","items":{line}}}],"aliases":["items"]"#);
    let order = record(
        "Order",
        &[
            ("lines", &lines),
            ("tags", r#"["null",{"type":"map","values":"int"}]"#),
        ],
    );
    check(
        &order,
        r#"{"items":[]} => {"lines":[],"tags":null}
        {"lines":[{"price":1},{"price":"x"}]} => $.lines[1].price: expected a decimal
        {"lines":[{}]} => $.lines[0].price: the field is missing
        {"lines":[{"price":1,"vat":2}]} => $.lines[0].vat: the schema has no such field
        {"lines":[],"lines":[]} => $.lines: the field occurs twice
        {"tags":{"a":1,"b":2,"\u0061":3}} => $.tags.a: the field occurs twice
        {"tags":{"a\u0000b":true}} => $.tags["a\0b"]: expected a whole number
        {"tags":1} => $.tags: expected a value of the union [null, map], found 1"#,
    );
    let kept = round_trip(
        &dropping(&avro(&order)),
        r#"{"x":{},"lines":[{"price":1,"vat":2}]}"#,
    );
    assert_eq!(kept, r#"{"lines":[{"price":1.00}],"tags":null}"#);
}

#[test]
fn a_union_takes_the_branch_that_loses_least() {
    let branch = |encoder: &Encoder, json| body(encoder, json)[0] / 2;
    let scalars = avro(r#"["bytes","int","long","float","double","string"]"#);
    for (json, expected) in [
        ("1", 1),
        ("4294967296", 2),
        ("0.5", 3),
        ("0.123456789", 4),
        (r#""1234""#, 5),
        (r#""NaN""#, 5),
        (r#"{"bytes":"1234"}"#, 0),
        (r#"{"double":1}"#, 4),
    ] {
        assert_eq!(branch(&scalars, json), expected, "{json}");
    }
    let small = record("shop.Small", &[("a", r#""int""#)]);
    let large = record(
        "shop.Large",
        &[("a", r#""int""#), ("b", r#""int","default":0"#)],
    );
    let records = avro(&format!("[{small},{large}]"));
    for (json, expected) in [
        (r#"{"Small":{"a":1}}"#, 0),
        (r#"{"a":1,"b":2}"#, 1),
        (r#"{"shop.Large":{"a":1}}"#, 1),
        (r#"{"Large":{"a":1}}"#, 1),
    ] {
        assert_eq!(branch(&records, json), expected, "{json}");
    }
    assert_eq!(
        round_trip(&dropping(&records), r#"{"a":1,"b":2,"c":3}"#),
        r#"{"a":1,"b":2}"#
    );
    assert_has(
        &refusal(&records, r#"{"a":1,"b":"x"}"#),
        "$.b: expected a whole number",
    );
    check(
        r#"["string",{"type":"map","values":"int"}]"#,
        r#"{"string":"x"} => "x"
        {"string":1}"#,
    );
}

#[test]
fn a_union_does_not_guess_between_records() {
    let id = ("id", r#""int","default":0"#);
    let cancelled = record("Cancelled", &[id, ("reason", r#"["null","string"]"#)]);
    let events = format!("[{cancelled},{}]", record("Shipped", &[id]));
    check(
        &events,
        r#"{"id":1} => $: the object fits both Cancelled and Shipped; name the branch
        {"id":1,"reason":null}
        {"Shipped":{"id":1}} => {"id":1}"#,
    );
    assert_has(
        &refusal(&dropping(&avro(&events)), r#"{"Shipped":{"id":"x"}}"#),
        "$.Shipped.id: expected a whole number",
    );
}

#[test]
fn nested_unions_take_no_exponential_time() {
    let b = record(
        "B",
        &[("next", r#"["null","A","B"]"#), ("last", r#""string""#)],
    );
    let a = record(
        "A",
        &[
            ("next", &format!(r#"["null","A",{b}]"#)),
            ("last", r#""int""#),
        ],
    );
    let schema = avro(&format!(r#"[{a},"B"]"#));
    let nested = |open: &str, close: &str, n| format!("{}null{}", open.repeat(n), close.repeat(n));
    let plain = |depth| nested(r#"{"next":"#, r#","last":"x"}"#, depth);
    assert_eq!(round_trip(&schema, &plain(8)), plain(8));
    assert_has(&refusal(&schema, &plain(60)), "name the branches");
    let tagged = nested(r#"{"B":{"next":"#, r#","last":"x"}}"#, 30);
    assert_eq!(round_trip(&schema, &tagged), plain(30));
}

#[test]
fn defaults_follow_avros_own_rules() {
    let inner = record("Inner", &[("n", r#""int","default":5"#)]);
    let fields = [
        ("bytes", r#""bytes","default":"\u00ff""#),
        ("money", &format!(r#"{MONEY},"default":"\u0004\u00d2""#)),
        ("day", &format!(r#"{},"default":1"#, logical("int", "date"))),
        ("text", r#"["string","null"],"default":"x""#),
        ("inner", &format!(r#"{inner},"default":{{}}"#)),
    ];
    check(
        &record("R", &fields),
        r#"{} => {"bytes":"/w==","money":12.34,"day":"1970-01-02","text":"x","inner":{"n":5}}
        {"inner":null} => $.inner: expected an object for Inner, found null"#,
    );
    for unfit in [
        r#""string","default":null"#,
        &format!(r#"{MONEY},"default":"0""#),
        r#""R","default":{}"#,
    ] {
        check(
            &record("R", &[("a", unfit)]),
            "{} => $.a: the field is missing",
        );
    }
    let mut doubling = record("R0", &[("a", r#""double","default":1"#)]);
    let mut all = vec![doubling];
    for n in 1..40 {
        let half = format!(r#""R{}","default":{{}}"#, n - 1);
        doubling = record(&format!("R{n}"), &[("a", &half), ("b", &half)]);
        all.push(doubling);
    }
    assert_has(
        &schema_error(Format::Avro, &format!("[{}]", all.join(","))),
        "too large",
    );
}

#[test]
fn references_come_in_any_order() {
    let order = record(
        "shop.Order",
        &[("to", r#""Customer""#), ("n", r#""Plain""#)],
    );
    let customer = record("shop.Customer", &[("home", r#""geo.Address""#)]);
    let address = format!("\u{feff}{}", record("geo.Address", &[("zip", r#""int""#)]));
    let plain = r#"{"type":"enum","name":"Plain","symbols":["A"]}"#;
    let others = references(&[
        ("c", &customer),
        ("a", &address),
        ("p", plain),
        ("again", plain),
    ]);
    let schema = Schema::compile(Format::Avro, &order, &others).unwrap();
    let json = r#"{"to":{"home":{"zip":1}},"n":"A"}"#;
    assert_eq!(
        round_trip(
            &Encoder::new(&schema, 7, &Options::default()).unwrap(),
            json
        ),
        json
    );
    for (schema, expected) in [
        (order.as_str(), "the type shop.Customer is defined neither"),
        (&logical("bytes", "decimal"), "\"precision\" is missing"),
        (r#"["null",["int"]]"#, "a union contains a union"),
        (
            &record("R", &[("a", "1")]),
            "$.fields[0].type: expected a type",
        ),
    ] {
        assert_has(&schema_error(Format::Avro, schema), expected);
    }
}

#[test]
fn a_few_bytes_cannot_demand_much_memory() {
    let huge = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    let long_name = record("R", &[(&"n".repeat(5000), r#""null""#)]);
    for (schema, bytes, expected) in [
        (
            r#"{"type":"array","items":"null"}"#,
            &huge[..],
            "limit of 1000000 values",
        ),
        (r#""string""#, &huge, "ends too early"),
        (r#""long""#, &[0xff; 11], "more than 64 bits"),
        (r#""long""#, &[0, 0], "left over"),
        (&record("R", &[("a", r#""R""#)]), &[], "limit of 64 levels"),
        (
            &format!(r#"{{"type":"array","items":{long_name}}}"#),
            &huge,
            "limit of 16 MiB",
        ),
    ] {
        assert_has(&decoded(&avro(schema), bytes).unwrap_err(), expected);
    }
}

/// Makes a type, and a value of it as the decoder writes it.
fn random(dice: &mut Dice, depth: usize) -> (String, String) {
    let name = format!("N{}", dice.bits());
    let plain = |name: &str, value: String| (format!("\"{name}\""), value);
    match dice.below(if depth < 4 { 13 } else { 7 }) {
        0 => plain("long", dice.long().to_string()),
        1 => plain("int", (dice.long() as i32).to_string()),
        2 => plain("string", dice.string()),
        3 => plain(
            "double",
            format!("{:?}", f64::from_bits(dice.bits() & !(1 << 52))),
        ),
        4 => plain(
            "float",
            format!("{:?}", f32::from_bits(dice.bits() as u32 & !(1 << 23))),
        ),
        5 => (
            MONEY.into(),
            format!("-{}.{:02}", dice.below(10_000), 1 + dice.below(99)),
        ),
        6 => {
            let nanos = jiff::Timestamp::from_nanosecond((dice.long() | 1).into()).unwrap();
            (
                logical("long", "timestamp-nanos"),
                format!("\"{nanos:.9}\""),
            )
        }
        7 => {
            let (schema, value) = random(dice, depth + 1);
            let items = vec![value; dice.below(3)].join(",");
            (
                format!(r#"{{"type":"array","items":{schema}}}"#),
                format!("[{items}]"),
            )
        }
        8 => {
            let (schema, value) = random(dice, depth + 1);
            (
                format!(r#"{{"type":"map","values":{schema}}}"#),
                format!("{{{}:{value}}}", dice.string()),
            )
        }
        9 => {
            let (schema, value) = random(dice, depth + 1);
            let wrapped = record(&name, &[("v", &schema)]);
            let decoy = record(&format!("{name}x"), &[("v", r#""boolean""#)]);
            (
                format!(r#"["null",{decoy},{wrapped}]"#),
                format!(r#"{{"v":{value}}}"#),
            )
        }
        _ => {
            let ((a, x), (b, y)) = (random(dice, depth + 1), random(dice, depth + 1));
            (
                record(&name, &[("bb", &a), ("a", &b)]),
                format!(r#"{{"bb":{x},"a":{y}}}"#),
            )
        }
    }
}

#[test]
fn random_values_come_back_equal_and_damage_never_panics() {
    let mut dice = Dice::new();
    for _ in 0..1000 {
        let (schema, json) = random(&mut dice, 0);
        let encoder = avro(&schema);
        let whole = body(&encoder, &json);
        assert_eq!(decoded(&encoder, &whole).unwrap(), json, "{schema}");
        assert!(
            decoded(&encoder, &whole[..dice.below(whole.len())]).is_err(),
            "{json}"
        );
        for _ in 0..5 {
            let mut damaged = whole.clone();
            dice.damage(&mut damaged, 0);
            // `decoded` asserts that a result is JSON.
            let _ = decoded(&encoder, &damaged);
        }
    }
}
