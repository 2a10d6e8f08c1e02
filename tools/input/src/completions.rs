//! Shell completion scripts.

use structopt::clap::{App, AppSettings, Shell};

/// The supported shells.
pub const SHELLS: [&str; 3] = ["bash", "zsh", "fish"];

/// The completion script of a program.
pub fn script(mut app: App<'_, '_>, shell: Shell) -> String {
    // clap 2 would offer hidden commands too.
    app.p.subcommands.retain(|command| !command.p.is_set(AppSettings::Hidden));
    let (name, mut script) = (app.get_name().to_owned(), Vec::new());
    app.gen_completions_to(name, shell, &mut script);
    let script = String::from_utf8_lossy(&script);
    // clap 2 puts descriptions in double quotes, where zsh would run the text between backticks.
    if matches!(shell, Shell::Zsh) { script.replace('`', "") } else { script.into_owned() }
}
