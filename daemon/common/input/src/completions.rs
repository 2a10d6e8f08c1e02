//! Shell completion scripts.

use structopt::clap::{App, AppSettings, Shell};

/// The supported shells.
pub const SHELLS: [&str; 3] = ["bash", "zsh", "fish"];

/// The completion script of a program.
pub fn script(mut app: App<'_, '_>, shell: Shell) -> String {
    // Remove hidden commands, which clap 2 would include in the completions.
    app.p.subcommands.retain(|command| !command.p.is_set(AppSettings::Hidden));
    // Propagate the settings to the subcommands, or clap would offer `--version` for each of them.
    app.p.propagate_settings();
    let name = app.get_name().to_owned();
    let mut script = Vec::new();
    app.gen_completions_to(name, shell, &mut script);
    let fix: fn(&str) -> String = match shell {
        Shell::Bash => fix_bash,
        Shell::Zsh => fix_zsh,
        _ => str::to_owned,
    };
    String::from_utf8_lossy(&script).lines().map(|line| fix(line) + "\n").collect()
}

/// Removes placeholders such as `<KEY>`, which clap 2 offers as literal completions, from a line of the bash script.
fn fix_bash(line: &str) -> String {
    let line = line.replace("<SHELL>", &SHELLS.join(" "));
    let is_placeholder = |word: &&str| word.starts_with('<') && word.trim_end_matches('.').ends_with('>');
    line.split(' ').filter(|word| !is_placeholder(word)).collect::<Vec<_>>().join(" ")
}

/// Fixes a line of clap 2's zsh script. Adds the missing completion for an option's value, and removes backticks, which
/// zsh would treat as command substitution inside the double-quoted descriptions.
fn fix_zsh(line: &str) -> String {
    let line = line.replace('`', "");
    let takes_value = line.split_once('[').is_some_and(|(option, _)| option.ends_with(['=', '+']));
    match line.strip_suffix("]' \\") {
        Some(option) if takes_value => format!("{option}]: :_files' \\"),
        _ => line,
    }
}
