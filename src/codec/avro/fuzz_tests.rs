//! Any schema, payload or record is converted or refused, and walpost can read what it wrote.

use crate::{
    base::fuzz_tests::{fuzz, fuzz_text},
    codec::{
        Encoder, Event, Format, Options, Purpose, Schema,
        tests::{body, decoded, encoder},
    },
};

/// Each line has a schema, a bar, and a payload that fits.
const SEEDS: &str = r#"["null","boolean","long","string"]|"\ud83d\ude00\n"
{"type":"array","items":"int"}|[1,-2e3,2147483647]
{"type":"map","values":["float","null"]}|{"a":1.5,"b":null}
{"type":"array","items":"double"}|[1e308,-0.0]
"bytes"|"AAEC"
{"type":"bytes","logicalType":"decimal","precision":30,"scale":2}|-1234.50
{"type":"fixed","name":"F","size":8,"logicalType":"decimal","precision":18,"scale":4}|1.5e3
{"type":"fixed","name":"U","size":16,"logicalType":"uuid"}|"6a6dfd65-eda6-44da-9d27-8dd3581c8f30"
{"type":"int","logicalType":"date"}|"2026-02-28"
{"type":"int","logicalType":"time-millis"}|"23:59:59.999"
{"type":"long","logicalType":"time-micros"}|86399999999
{"type":"long","logicalType":"timestamp-millis"}|1700000000000
{"type":"long","logicalType":"timestamp-nanos"}|"2026-01-31T12:30:00.123456789+01:00"
{"type":"long","logicalType":"local-timestamp-micros"}|"2026-01-31T12:30:00"
{"type":"enum","name":"a.E","symbols":["X","Y"],"default":"X"}|"Y"
{"type":"record","name":"L","namespace":"a","fields":[{"name":"n","type":["null","a.L"],"default":null,"aliases":["m"]}]}|{"n":{"n":{}}}
{"type":"record","name":"D","fields":[{"name":"b","type":"bytes","default":"\u00ff"},{"name":"a","type":{"type":"array","items":"D"},"default":[]}]}|{"a":[{}]}
{"type":"record","name":"W","fields":[{"name":"e","type":[{"type":"record","name":"A","fields":[{"name":"x","type":"int"}]},{"type":"record","name":"B","fields":[{"name":"y","type":"A"}]}]}]}|{"e":{"y":{"x":1}}}"#;

/// Takes the input as a payload, as a key and as a record's body.
fn convert(schema: &Schema, input: &[u8]) {
    for is_lenient in [false, true] {
        let options = Options {
            drop_unknown_fields: is_lenient,
            truncate_times: is_lenient,
            message: None,
        };
        let encoder = Encoder::new(schema, 7, &options).unwrap();
        let event = Event {
            event_type: if is_lenient { "A" } else { "" },
            message: None,
        };
        let (mut record, mut doubts) = (Vec::new(), Vec::new());
        match encoder.encode_event(event, input, &mut record, &mut doubts) {
            Ok(()) => drop(decoded(&encoder, &record[5..]).unwrap()),
            Err(why) => assert!(record.is_empty(), "{why}"),
        }
        assert!(doubts.iter().all(|one| encoder.describe(*one).is_some()));
        record.clear();
        if is_lenient {
            // It asserts that the result is JSON.
            let _ = decoded(&encoder, input);
        } else if encoder.encode_key(input, &mut record).is_ok() {
            schema.decode_key(&record, &mut Vec::new()).unwrap();
        }
    }
}

#[test]
fn fuzz_avro_schemas() {
    fuzz_text(&SEEDS.lines().collect::<Vec<_>>(), |input| {
        let (text, payload) = input.split_once('|').unwrap_or((input, "{}"));
        let reader = Schema::compile_for(Purpose::Decoding, Format::Avro, text, &[]);
        if let Ok(schema) = Schema::compile(Format::Avro, text, &[]) {
            assert!(reader.is_ok());
            convert(&schema, payload.as_bytes());
        } else if let Ok(reader) = reader {
            let _ = reader.decode(format!("\0\0\0\0\0{payload}").as_bytes(), &mut Vec::new());
        }
    });
}

/// The first byte selects the schema.
#[test]
fn fuzz_avro_values() {
    let (mut schemas, mut seeds) = (Vec::new(), Vec::new());
    for (line, n) in SEEDS.lines().zip(0_u8..) {
        let (schema, payload) = line.split_once('|').unwrap();
        let encoder = encoder(Format::Avro, schema);
        seeds.extend([payload.as_bytes(), &body(&encoder, payload)].map(|v| [&[n], v].concat()));
        schemas.push(encoder.schema().clone());
    }
    fuzz(&seeds, move |input| {
        if let [n, value @ ..] = input {
            convert(&schemas[usize::from(*n) % schemas.len()], value);
        }
    });
}
