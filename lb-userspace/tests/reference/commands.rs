//! Describes the commands and their options, from the definitions for clap.

use clap::{Arg, Command, CommandFactory as _};
use lb_userspace::cli::Arguments;

use crate::markdown::{code, code_list, table};

/// The options that `cli.md` describes once for all commands. The default of `--socket` also
/// depends on the user that runs the test.
const COMMON: [&str; 2] = ["socket", "json"];

/// Returns a section for each command.
pub fn all() -> String {
    let mut lb = Arguments::command()
        .disable_help_subcommand(true)
        .disable_help_flag(true);
    lb.build();
    let sections = lb
        .get_subcommands_mut()
        .filter(|command| !command.is_hide_set());
    sections.map(section).collect::<Vec<_>>().join("\n")
}

fn section(command: &mut Command) -> String {
    let usage = command.render_usage().to_string().replace("Usage: ", "");
    let about = command
        .get_long_about()
        .or(command.get_about())
        .unwrap()
        .to_string();
    let paragraphs = about
        .split("\n\n")
        .map(|text| text.trim_end_matches('.').replace(". ", ".\n"));
    let mut text = format!("## `lb {}`\n", command.get_name());
    text.extend(paragraphs.map(|paragraph| paragraph + ".\n"));
    text += &format!("\n```\n{usage}\n```\n");
    let shown = command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set());
    let (common, own): (Vec<&Arg>, Vec<&Arg>) =
        shown.partition(|argument| COMMON.contains(&argument.get_id().as_str()));
    if !own.is_empty() {
        text += "\n";
        text += &table(["argument", "default", "meaning"], own.into_iter().map(row));
    }
    if !common.is_empty() {
        let names = code_list(common.into_iter().map(syntax));
        text += &format!("\n[Common options](cli.md#common-options): {names}.\n");
    }
    text
}

/// Returns how the argument is written, such as `-f, --config FILE`.
fn syntax(argument: &Arg) -> String {
    let short = argument.get_short().map(|letter| format!("-{letter},"));
    let long = argument.get_long().map(|name| format!("--{name}"));
    let counts = argument
        .get_num_args()
        .filter(|counts| counts.takes_values());
    let value = counts.map(|counts| {
        let name = &argument.get_value_names().unwrap()[0];
        match counts.min_values() == 0 && !argument.is_positional() {
            true => format!("[{name}]"),
            false => name.to_string(),
        }
    });
    let parts: Vec<String> = [short, long, value].into_iter().flatten().collect();
    parts.join(" ")
}

fn row(argument: &Arg) -> [String; 3] {
    let mut meaning = argument.get_help().unwrap().to_string();
    let mut defaults = Vec::from_iter(
        argument
            .get_env()
            .map(|name| format!("${}", name.display())),
    );
    if argument.get_action().takes_values() {
        defaults.extend(
            argument
                .get_default_values()
                .iter()
                .map(|value| value.display().to_string()),
        );
        let values = argument.get_possible_values();
        let values = values.iter().map(|value| match value.get_help() {
            Some(help) => format!("`{}` ({help})", value.get_name()),
            None => code(value.get_name()),
        });
        let values = values.collect::<Vec<_>>().join(", ");
        if !values.is_empty() {
            meaning += &format!(". Values: {values}");
        }
    }
    if let Some(heading) = argument.get_help_heading() {
        meaning = format!("{heading}: {meaning}");
    }
    [code(syntax(argument)), code_list(defaults), meaning]
}
