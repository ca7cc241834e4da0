//! Compiles `.proto` text. An import is one of the given references or built in, never a file.

use std::collections::HashMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost::Message as _;
use prost_reflect::{
    FileDescriptor,
    prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, UninterpretedOption},
};
use protox::{
    Compiler,
    file::{File, FileResolver, GoogleFileResolver},
};

use crate::codec::{
    error::SchemaError,
    limits::MAX_DEPTH,
    source::{Purpose, Reference, without_bom},
};

/// The name of the schema among its imports, and in errors.
const ROOT: &str = "schema";

/// The file that defines Confluent's options, such as `confluent.field_meta`.
const META: &str = "confluent/meta.proto";

/// Files that Confluent's registry provides, so that schemas import them without a reference.
/// Each begins with `// file: NAME`.
const BUILT_IN: &str = include_str!("built_in.txt");

pub fn compile(
    purpose: Purpose,
    text: &str,
    references: &[&Reference],
) -> Result<FileDescriptor, SchemaError> {
    let references = references.iter();
    let mut texts: HashMap<_, _> = references
        .map(|other| (other.name.clone(), without_bom(&other.text).to_owned()))
        .collect();
    texts.insert(ROOT.to_owned(), text.to_owned());
    if texts.values().any(|text| depth(text) > MAX_DEPTH) {
        return Err(SchemaError::new(format_args!(
            "the schema is nested deeper than the limit of {MAX_DEPTH} levels"
        )));
    }
    let mut compiler = Compiler::with_file_resolver(Imports(texts, purpose));
    if let Err(error) = compiler.open_file(ROOT) {
        let hint = if error.is_file_not_found() {
            "; register the schema with a reference of that name"
        } else {
            ""
        };
        // Only the Debug form has line and column.
        return Err(SchemaError::new(format_args!(
            "the schema is not valid Protobuf: {error:?}{hint}"
        )));
    }
    let file = compiler.descriptor_pool().get_file_by_name(ROOT);
    Ok(file.expect("the compiler has opened the file"))
}

/// Reads a descriptor in base64. Confluent's Python and .NET clients register that, and some
/// registries return it unchanged.
pub fn descriptor(text: &str) -> Option<FileDescriptorProto> {
    let bytes = STANDARD.decode(text.trim()).ok()?;
    FileDescriptorProto::decode(bytes.as_slice()).ok()
}

struct Imports(HashMap<String, String>, Purpose);

impl FileResolver for Imports {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        // The conversions rely on the layout of the well-known types, so none can be replaced.
        if let Ok(file) = GoogleFileResolver::new().open_file(name) {
            return Ok(file);
        }
        let built_in = || {
            let files = BUILT_IN.split("// file: ");
            let mut files = files.filter_map(|file| file.split_once('\n'));
            files.find_map(|(path, text)| (path.trim_end() == name).then_some(text))
        };
        let text = self.0.get(name).map(String::as_str).or_else(built_in);
        let text = text.ok_or_else(|| protox::Error::file_not_found(name))?;
        match descriptor(text) {
            Some(mut file) => {
                file.name = Some(name.to_owned());
                Ok(file.into())
            }
            None if self.1 == Purpose::Decoding => {
                let mut file = File::from_source(name, text)?
                    .file_descriptor_proto()
                    .clone();
                strip_file(&mut file);
                Ok(file.into())
            }
            None if lacks_meta_import(text) && name != META => {
                // At the end, so that errors have the right lines.
                File::from_source(name, &format!("{text}\nimport \"{META}\";"))
            }
            None => File::from_source(name, text),
        }
    }
}

/// Removes services and custom options. Decoding needs neither, and the registry accepts options
/// that no import defines.
fn strip_file(file: &mut FileDescriptorProto) {
    file.service.clear();
    file.options = None;
    file.message_type.iter_mut().for_each(strip_message);
    file.enum_type.iter_mut().for_each(strip_enum);
}

fn strip_message(message: &mut DescriptorProto) {
    let own = message.options.iter_mut();
    let fields = message.field.iter_mut().flat_map(|it| &mut it.options);
    own.map(|it| &mut it.uninterpreted_option)
        .chain(fields.map(|it| &mut it.uninterpreted_option))
        .for_each(strip_options);
    for oneof in &mut message.oneof_decl {
        oneof.options = None;
    }
    message.nested_type.iter_mut().for_each(strip_message);
    message.enum_type.iter_mut().for_each(strip_enum);
}

fn strip_enum(enumeration: &mut EnumDescriptorProto) {
    if let Some(options) = &mut enumeration.options {
        strip_options(&mut options.uninterpreted_option);
    }
    for value in &mut enumeration.value {
        value.options = None;
    }
}

fn strip_options(options: &mut Vec<UninterpretedOption>) {
    options.retain(|option| option.name.iter().all(|part| !part.is_extension));
}

/// Kafka Connect's converter uses Confluent's options without their import, for example for each
/// decimal, and the registry accepts that.
fn lacks_meta_import(text: &str) -> bool {
    (text.contains("(confluent.") || text.contains("(.confluent.")) && !text.contains("meta.proto")
}

/// Measures how deep brackets nest outside of comments and strings. The parser recurses on them.
fn depth(text: &str) -> usize {
    let (mut depth, mut deepest) = (0_usize, 0);
    let mut bytes = text.bytes().peekable();
    while let Some(byte) = bytes.next() {
        match byte {
            b'{' | b'[' | b'<' => depth += 1,
            b'}' | b']' | b'>' => depth = depth.saturating_sub(1),
            b'/' if bytes.next_if_eq(&b'/').is_some() => {
                bytes.find(|byte| *byte == b'\n');
            }
            b'/' if bytes.next_if_eq(&b'*').is_some() => {
                while bytes.any(|byte| byte == b'*') && bytes.next_if_eq(&b'/').is_none() {}
            }
            b'"' | b'\'' => {
                while bytes.find(|next| [byte, b'\\', b'\n'].contains(next)) == Some(b'\\') {
                    bytes.next();
                }
            }
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}
