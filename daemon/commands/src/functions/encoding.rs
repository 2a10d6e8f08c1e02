//! The stored form of a registry. Backups and dumps contain it, so later releases must read it.
//!
//! It consists of *fields*, each of the form `LENGTH:BYTES,`. The first two are the format's number, and `settled`,
//! for which 0.7.0 may have written `unsettled`. Each library then has its source, and one field that contains three for each function: the name, the
//! flags with spaces between them, and the description. The last is empty, or contains the text as a field.

use bytes::{Buf as _, Bytes};

use super::{Flags, Function, Library, Registry};

const FORMAT: &[u8] = b"1";
const SETTLED: &[u8] = b"settled";
const UNSETTLED: &[u8] = b"unsettled";

fn put(out: &mut Vec<u8>, field: &[u8]) {
    out.extend_from_slice(itoa::Buffer::new().format(field.len()).as_bytes());
    out.push(b':');
    out.extend_from_slice(field);
    out.push(b',');
}

fn take(input: &mut Bytes) -> Option<Bytes> {
    let colon = input.iter().position(|byte| *byte == b':')?;
    let len: usize = str::from_utf8(&input[..colon]).ok()?.parse().ok()?;
    input.advance(colon + 1);
    (input.get(len) == Some(&b',')).then(|| input.split_to(len + 1).slice(..len))
}

/// Encodes the functions of one library.
pub fn encode_functions(functions: &[Function]) -> Vec<u8> {
    let mut out = Vec::new();
    for function in functions {
        let mut description = Vec::new();
        if let Some(text) = &function.description {
            put(&mut description, text);
        }
        put(&mut out, &function.name);
        put(&mut out, Vec::from_iter(function.flags.names()).join(" ").as_bytes());
        put(&mut out, &description);
    }
    out
}

/// Reads what [`encode_functions`] has written.
pub fn decode_functions(mut input: Bytes) -> Option<Vec<Function>> {
    let mut functions = Vec::new();
    while !input.is_empty() {
        let name = take(&mut input)?;
        let flags = Flags::parse(take(&mut input)?.split(|byte| *byte == b' ').filter(|it| !it.is_empty()))?;
        let mut field = take(&mut input)?;
        let description = if field.is_empty() { None } else { Some(take(&mut field)?) };
        functions.push(Function { name, description, flags });
    }
    Some(functions)
}

pub(super) fn encode(registry: &Registry) -> Vec<u8> {
    let mut out = Vec::new();
    put(&mut out, FORMAT);
    put(&mut out, SETTLED);
    for library in &registry.libraries {
        put(&mut out, &library.source);
        put(&mut out, &encode_functions(&library.functions));
    }
    out
}

pub(super) fn decode(value: &Bytes) -> Option<Vec<Library>> {
    // The libraries share this buffer, and must not keep the larger one of a reply.
    let mut input = Bytes::copy_from_slice(value);
    take(&mut input).filter(|format| format == FORMAT)?;
    take(&mut input).filter(|state| state == SETTLED || state == UNSETTLED)?;
    let mut libraries = Vec::new();
    while !input.is_empty() {
        let source = take(&mut input)?;
        libraries.push(Library::new(source, decode_functions(take(&mut input)?)?).ok()?);
    }
    Some(libraries)
}
