//! Tests of whole scripts and functions.

mod advisories;
mod libraries;
mod missing;
mod retention;

use std::rc::Rc;

use bytes::Bytes;
use haystack_commands::context::Context;
use haystack_commands::protocol::{LimitError, Protocol};
use haystack_commands::script::{Action, Allowance, Call, Hash, Scope, Supply};
use haystack_wire::grant::Grant;

use crate::Interpreter;

fn interpreter() -> Interpreter {
    Interpreter::new(Rc::new(|_| Supply::default())).unwrap()
}

/// Runs code with the one argument `a`. Returns its encoded reply, or why it was aborted without effect.
fn run(interpreter: &mut Interpreter, source: &str, action: Action) -> Result<String, LimitError> {
    let source = Bytes::from(source.to_owned());
    let context = Context { value_limit: 1 << 20, ..Context::default() };
    let call = Call {
        hash: Hash::of(&source),
        source,
        action,
        keys: Vec::new(),
        arguments: vec!["a".into()],
        protocol: Protocol::V2,
        scope: Scope::new(context, "default", &Grant::unrestricted()),
        binding: None,
    };
    Ok(String::from_utf8(interpreter.run(call)?.reply?.into()).unwrap())
}

fn call(interpreter: &mut Interpreter, library: &str, function: &'static str) -> Result<String, LimitError> {
    run(interpreter, library, Action::CallFunction(function.into()))
}

/// The reply of a script in a new interpreter.
#[track_caller]
fn eval(source: &str) -> String {
    run(&mut interpreter(), source, Action::Run).unwrap()
}
