//! Shell completion scripts.

use structopt::clap::{App, AppSettings, Shell};

/// The supported shells.
pub const SHELLS: [&str; 3] = ["bash", "zsh", "fish"];

/// The completion script of a program.
pub fn script(mut app: App<'_, '_>, shell: Shell) -> String {
    // clap 2 would offer hidden commands too.
    app.p.subcommands.retain(|command| !command.p.is_set(AppSettings::Hidden));
    // Otherwise it offers `--version` for every command.
    app.p.propagate_settings();
    let (name, mut script) = (app.get_name().to_owned(), Vec::new());
    app.gen_completions_to(name, shell, &mut script);
    let fix: fn(&str) -> String = match shell {
        Shell::Bash => fix_bash,
        Shell::Zsh => fix_zsh,
        _ => str::to_owned,
    };
    String::from_utf8_lossy(&script).lines().map(|line| fix(line) + "\n").collect()
}

/// clap 2 offers placeholders such as `<KEY>` as words.
fn fix_bash(line: &str) -> String {
    let line = line.replace("<SHELL>", &SHELLS.join(" "));
    let is_placeholder = |word: &&str| word.starts_with('<') && word.trim_end_matches('.').ends_with('>');
    line.split(' ').filter(|word| !is_placeholder(word)).collect::<Vec<_>>().join(" ")
}

/// clap 2 omits the value of an option. It also puts descriptions in double quotes, where zsh would run the text between
/// backticks.
fn fix_zsh(line: &str) -> String {
    let line = line.replace('`', "");
    let takes_value = line.split_once('[').is_some_and(|(option, _)| option.ends_with(['=', '+']));
    match line.strip_suffix("]' \\") {
        Some(option) if takes_value => format!("{option}]: :_files' \\"),
        _ => line,
    }
}
