//! Command-line checks that run before clap.
//!
//! clap 2 treats any argument that starts with `-h` or `-V` as a request for help or the version, so `put key -hunter2`
//! would succeed without writing. It also ignores the value in `--yes=no`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use structopt::clap::{App, ArgSettings};

/// Explains how to pass data that looks like an option.
pub const DASH_HINT: &str =
    "To pass an argument that starts with `-`, put the options first, then `--`, then the arguments";

/// A command line that passed the checks.
#[derive(Debug, PartialEq, Eq)]
pub enum Checked {
    /// The arguments to pass to clap.
    Args(Vec<OsString>),
    /// A request for the version. The caller prints it, because clap ignores write errors.
    Version,
}

/// Checks `args`, which start with the program name, against the definitions in `app`.
///
/// # Errors
/// A usage message if clap would discard an argument that may be data.
pub fn check(app: &App<'_, '_>, args: impl IntoIterator<Item = OsString>) -> Result<Checked, String> {
    // clap 2 exposes its definitions only through these fields.
    let mut command = &app.p;
    let mut path = vec![app.get_name()];
    let mut args = args.into_iter();
    let mut checked = Vec::from_iter(args.next());
    let mut request = None;
    let mut has_operand = false;
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy().into_owned();
        let (name, value) = text.split_once('=').map_or((&*text, None), |(name, value)| (name, Some(value)));
        let is_named = |long: Option<&str>| long.is_some() && long == name.strip_prefix("--");
        let is_request = |word: &str| {
            matches!(word, "-h" | "--help") || (path.len() == 1 && matches!(word, "-V" | "--version"))
        };
        if let Some(option) = command.opts.iter().find(|option| is_named(option.s.long)) {
            match value {
                // Pass the value as a separate argument, because clap strips every leading `=` from an attached value.
                Some(value) if value.starts_with('=') => {
                    checked
                        .extend([name.into(), OsStr::from_bytes(&arg.as_bytes()[name.len() + 1..]).into()]);
                }
                Some(_) => checked.push(arg),
                None => {
                    let value = args.next();
                    if let Some(value) = value.as_deref().map(OsStr::to_string_lossy)
                        && value.starts_with('-')
                        && value != "-"
                        && !option.b.is_set(ArgSettings::AllowLeadingHyphen)
                    {
                        return Err(format!(
                            "{name} needs a value, but `{value}` looks like an option. If it is the value, write \
                             {name}={value}"
                        ));
                    }
                    checked.push(arg);
                    checked.extend(value);
                }
            }
            continue;
        }
        checked.push(arg);
        let is_flag = command.flags.iter().any(|flag| is_named(flag.s.long));
        if text == "--" {
            has_operand = true;
            break;
        } else if value.is_some() && (is_flag || is_request(name)) {
            return Err(format!("{name} takes no value, but got `{text}`. {DASH_HINT}"));
        } else if is_request(&text) {
            has_operand |= request.replace(text).is_some();
        } else if text.starts_with("-h") || text.starts_with("-V") {
            return Err(format!("unknown option `{text}`. {DASH_HINT}"));
        } else if let Some(subcommand) = command.subcommands.iter().find(|app| app.get_name() == text) {
            command = &subcommand.p;
            path.push(subcommand.get_name());
        } else if !is_flag {
            has_operand = true;
        }
    }
    checked.extend(args);
    match request.as_deref() {
        Some(flag @ ("-V" | "--version")) if has_operand || path.len() > 1 => {
            Err(format!("`{flag}` cannot be combined with a command; run `{} --version`", path[0]))
        }
        Some("-V" | "--version") => Ok(Checked::Version),
        Some(flag) if has_operand => Err(format!(
            "`{flag}` may be an argument or a request for help; nothing was done. For help, run `{} --help`. \
             {DASH_HINT}",
            path.join(" ")
        )),
        _ => Ok(Checked::Args(checked)),
    }
}
