use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost::Message as _;
use prost_reflect::DynamicMessage;

use super::ProtoFile;
use crate::codec::{
    Encoder, Format, Options, Purpose, Schema,
    tests::{
        Dice, assert_has, body, decoded, dropping, encoder, references, refusal, round_trip,
        schema_error,
    },
};

const ALL: &str = r#"syntax = "proto3";
package shop;
import "google/protobuf/any.proto";
import "google/protobuf/duration.proto";
import "google/protobuf/field_mask.proto";
import "google/protobuf/struct.proto";
import "google/protobuf/timestamp.proto";
import "google/protobuf/wrappers.proto";
import "confluent/meta.proto";
import "confluent/type/decimal.proto";
message All {
  optional int32 small_int = 1;
  optional int64 i64 = 2;
  optional uint64 u64 = 3;
  optional sint32 s32 = 4;
  optional sfixed64 f64 = 5;
  optional double real = 6;
  optional string text = 7;
  optional bytes blob = 8;
  optional State state = 9;
  oneof choice { bool yes = 10; Lists lists = 11; }
  google.protobuf.Timestamp at = 12;
  google.protobuf.Duration took = 13;
  google.protobuf.Int64Value wrapped = 14;
  google.protobuf.Value free = 15;
  google.protobuf.Any any = 16;
  google.protobuf.FieldMask mask = 17;
  confluent.type.Decimal price = 18 [(confluent.field_meta) = { doc: "net" }];
}
enum State { OPEN = 0; PAID = 1; }
message Lists {
  repeated sint64 numbers = 1;
  map<int32, string> names = 2;
  message Inner { float zero = 1; State state = 2; }
  repeated Inner inner = 3;
}"#;

fn message(text: &str, name: &str) -> Encoder {
    let options = Options {
        message: Some(name.to_owned()),
        ..Options::default()
    };
    Encoder::new(
        &Schema::compile(Format::Protobuf, text, &[]).unwrap(),
        7,
        &options,
    )
    .unwrap()
}

#[test]
fn fields_follow_the_json_mapping_or_are_refused() {
    let all = encoder(Format::Protobuf, ALL);
    let lines = r#""smallInt":"-1" => "small_int":-1
        "small_int":1,"smallInt":1 => $.smallInt: the field occurs twice
        "small_int":2147483648 => $.small_int: expected a whole number of 32 bits
        "i64":1.5 => $.i64: expected a whole number of 64 bits
        "i64":9007199254740993
        "u64":18446744073709551615
        "u64":-1 => $.u64: expected an unsigned
        "real":"NaN"
        "text":1 => $.text: expected a string
        "text":null,"s32":0 => "s32":0
        "blob":"_-8" => "blob":"/+8="
        "blob":"\\x00" => "blob":"AA=="
        "blob":"0190c5a2-7b1e-7c3d-8f4a-0123456789ab" => $.blob: expected bytes
        "state":1 => "state":"PAID"
        "state":2 => $.state: expected one of OPEN, PAID, found 2
        "yes":false
        "yes":true,"lists":{} => $.lists: yes is set too
        "other":1 => $.other: the schema has no such field
        "lists":{"inner":[{}]} => "lists":{"numbers":[],"names":{},"inner":[{"zero":0.0,"state":"OPEN"}]}
        "lists":{"numbers":[1,null]} => $.lists.numbers[1]: expected a whole number
        "lists":{"names":{"1":"a","1.0":"b"}} => $.lists.names["1.0"]: the field occurs twice
        "lists":{"names":{"x":"a"}} => $.lists.names.x: expected a whole number of 32 bits as the key
        "at":"1969-12-31 23:59:59.5+01" => "at":"1969-12-31T22:59:59.500Z"
        "at":"2026-01-31T12:30:00" => $.at: expected a timestamp
        "took":"-0.000001s"
        "took":"0.0000000001s" => $.took: expected a duration
        "wrapped":0
        "free":null
        "free":{"a":[1.5,"x",true,null,{}],"b":[]}
        "free":{"id":9007199254740993} => $.free.id: expected a number that a double can hold
        "any":{"@type":"x/shop.All","i64":1}
        "any":{"@type":"x/google.protobuf.Duration","value":"1s"}
        "any":{"@type":"x/shop.None"} => $.any["@type"]: expected the type URL
        "mask":"name,address.postalCode"
        "price":"-12345678901234567890.10" => "price":-12345678901234567890.10"#;
    for line in lines.lines().map(str::trim) {
        let (members, expected) = line.split_once(" => ").unwrap_or((line, line));
        let json = format!("{{{members}}}");
        if expected.starts_with('$') {
            assert_has(&refusal(&all, &json), expected);
        } else {
            assert_eq!(round_trip(&all, &json), format!("{{{expected}}}"));
        }
    }
    assert_eq!(
        round_trip(&dropping(&all), r#"{"other":1,"i64":2}"#),
        r#"{"i64":2}"#
    );
    let old = "message M { required int32 a = 1; optional group G = 2 {} }";
    let old = encoder(Format::Protobuf, old);
    assert_has(&refusal(&old, r#"{"a":null}"#), "$.a: the field is missing");
    assert_has(&refusal(&old, r#"{"a":1,"g":{}}"#), "$.g: the groups");
}

#[test]
fn a_record_names_its_message_by_indexes() {
    assert_eq!(body(&message(ALL, "All"), "{}"), [0]);
    assert_eq!(
        body(&message(ALL, "shop.Lists"), r#"{"numbers":[]}"#),
        [2, 2]
    );
    let inner = message(ALL, "Lists.Inner");
    assert_eq!(
        body(&inner, r#"{"zero":0,"state":"PAID"}"#),
        [4, 2, 0, 0x10, 1]
    );
    assert_eq!(
        round_trip(&inner, r#"{"zero":-0.0}"#),
        r#"{"zero":-0.0,"state":"OPEN"}"#
    );
    assert_eq!(decoded(&inner, &[2, 0]).unwrap(), "{}");
    assert_has(&decoded(&inner, &[2, 4]).unwrap_err(), "name no message");
    let file = ProtoFile::compile(Purpose::Encoding, ALL, &[]).unwrap();
    let imported = file.message(Some("google.protobuf.Any")).unwrap_err();
    assert_has(&imported.to_string(), "it has shop.All, shop.Lists");
    let descriptor = STANDARD.encode(file.file.encode_to_vec());
    assert_eq!(body(&message(&descriptor, "Lists.Inner"), "{}"), [4, 2, 2]);
    let spelled_out = r#"syntax = "proto3";
message A {
  repeated .A.TagsEntry tags = 1;
  message TagsEntry { option map_entry = true; string key = 1; string value = 2; }
  message B {}
}"#;
    assert_eq!(body(&message(spelled_out, "A.B"), "{}"), [4, 0, 2]);
    let json = r#"{"tags":{"a":"b"}}"#;
    assert_eq!(round_trip(&message(spelled_out, "A"), json), json);
}

#[test]
fn imports_are_references_or_built_in() {
    let order = r#"import "a/customer.proto"; message Order { optional Customer to = 1; }"#;
    let customer = r#"import "b.proto"; message Customer { optional B b = 1; }"#;
    let others = references(&[("b.proto", "message B {}"), ("a/customer.proto", customer)]);
    let schema = Schema::compile(Format::Protobuf, order, &others).unwrap();
    assert_eq!(schema.validate(br#"{"to":{"b":{}}}"#), Ok(()));
    assert!(schema.validate(br#"{"to":{"c":{}}}"#).is_err());
    assert_has(
        &schema_error(Format::Protobuf, order),
        "with a reference of that name",
    );
    assert_has(
        &schema_error(Format::Protobuf, "message A {\n int32 }"),
        "schema:2:",
    );
    let names = include_str!("built_in.txt").lines();
    let names = names.filter_map(|line| line.strip_prefix("// file: "));
    let imports: String = names.map(|name| format!("import \"{name}\";")).collect();
    let money = format!("{imports} message M {{ optional google.type.Money m = 1; }}");
    let json = r#"{"m":{"currency_code":"EUR","units":1,"nanos":5}}"#;
    assert_eq!(round_trip(&encoder(Format::Protobuf, &money), json), json);
}

#[test]
fn confluents_options_need_no_import() {
    let connect = r#"syntax = "proto3";
package shop.public.orders;
import "confluent/type/decimal.proto";
message Value {
  confluent.type.Decimal total = 1 [(confluent.field_meta) = {
    params: [
      { value: "12", key: "precision" },
      { value: "2", key: "scale" }
    ]
  }];
} // No line break follows."#;
    let json = r#"{"total":12.30}"#;
    assert_eq!(round_trip(&encoder(Format::Protobuf, connect), json), json);
}

#[test]
fn decoder_merges_as_the_encoding_demands() {
    let all = encoder(Format::Protobuf, ALL);
    let joined = |parts: &[&str]| {
        let parts = parts.iter().flat_map(|json| body(&all, json).split_off(1));
        decoded(&all, &[0].into_iter().chain(parts).collect::<Vec<_>>()).unwrap()
    };
    let first = r#"{"i64":1,"lists":{"numbers":[1],"names":{"1":"a"}}}"#;
    let second = r#"{"i64":2,"lists":{"numbers":[2],"names":{"1":"b"}}}"#;
    let merged = r#"{"i64":2,"lists":{"numbers":[1,2],"names":{"1":"b"},"inner":[]}}"#;
    assert_eq!(joined(&[first, second]), merged);
    assert_eq!(
        joined(&[first, r#"{"yes":true}"#]),
        r#"{"i64":1,"yes":true}"#
    );
    assert_has(
        &joined(&[first, r#"{"yes":true}"#, second]),
        r#""numbers":[2]"#,
    );
    // Unpacked numbers, and a field that the schema lacks.
    assert_has(
        &decoded(&all, &[2, 2, 8, 2, 8, 4, 0x78, 1]).unwrap(),
        r#""numbers":[1,2]"#,
    );
    assert_has(
        &decoded(&all, &[0, 0x0a, 0]).unwrap_err(),
        "$.small_int: the record is damaged",
    );
    let mut nested = Vec::new();
    for _ in 0..200 {
        let mut outer = Vec::new();
        super::scalar::write_bytes(&mut outer, 1, &nested);
        nested = outer;
    }
    let recursive = encoder(Format::Protobuf, "message R { optional R a = 1; }");
    nested.insert(0, 0);
    assert_has(
        &decoded(&recursive, &nested).unwrap_err(),
        "limit of 64 levels",
    );
}

#[test]
fn random_values_have_the_bytes_of_prost_and_damage_never_panics() {
    let (mut dice, all) = (Dice::new(), encoder(Format::Protobuf, ALL));
    let descriptor = ProtoFile::compile(Purpose::Encoding, ALL, &[])
        .unwrap()
        .message(None)
        .unwrap();
    for _ in 0..300 {
        let at = jiff::Timestamp::from_nanosecond((dice.long() | 1).into()).unwrap();
        let members = [
            format!(r#""small_int":{}"#, dice.long() as i32),
            format!(r#""i64":{}"#, dice.long()),
            format!(r#""u64":{}"#, dice.long() as u64),
            format!(r#""s32":{}"#, dice.long() as i32),
            format!(r#""f64":{}"#, dice.long()),
            format!(r#""real":{:?}"#, f64::from_bits(dice.bits() & !(1 << 52))),
            format!(r#""text":{}"#, dice.string()),
            format!(
                r#""lists":{{"numbers":[{},0],"names":{{"-{}":"a"}},"inner":[]}}"#,
                dice.long(),
                1 + dice.below(1000)
            ),
            format!(r#""at":"{at:.9}""#),
            format!(
                r#""took":"-{}.{:08}1s""#,
                dice.below(3),
                dice.below(100_000_000)
            ),
            format!(r#""free":[{{"a":{}}}]"#, dice.string()),
        ];
        let members: Vec<_> = members.into_iter().filter(|_| dice.below(4) > 0).collect();
        let json = format!("{{{}}}", members.join(","));
        let whole = body(&all, &json);
        assert_eq!(decoded(&all, &whole).unwrap(), json);
        let mut parser = serde_json::Deserializer::from_str(&json);
        let expected = DynamicMessage::deserialize(descriptor.clone(), &mut parser).unwrap();
        assert_eq!(whole[1..], expected.encode_to_vec(), "{json}");
        for _ in 0..20 {
            let mut damaged = whole.clone();
            dice.damage(&mut damaged, 0);
            // `decoded` asserts that a result is JSON.
            let _ = decoded(&all, &damaged);
        }
    }
}
