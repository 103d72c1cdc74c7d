//! Finds everything that labs have left on the machine.

use std::fs;

/// Returns all namespaces, network links, records, directories, mounts and processes of the labs
/// that `is_selected` selects by their name.
pub fn footprint(is_selected: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    // A directory, and the prefix of its entries before the lab's name.
    let directories = [
        ("/run/netns", ""),
        ("/sys/class/net", ""),
        ("/run/lb-lab", ""),
        ("/var/tmp", "lb-lab-"),
    ];
    for (directory, prefix) in directories {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name
                .strip_prefix(prefix)
                .is_some_and(|name| is_selected(lab_name(name)))
            {
                found.push(entry.path().display().to_string());
            }
        }
    }
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    for line in mounts.lines() {
        let mount_point = line.split(' ').nth(1).unwrap_or_default();
        let parent_directories = ["/run/netns/", "/run/lb-lab/"];
        let name = parent_directories
            .iter()
            .find_map(|parent| mount_point.strip_prefix(parent));
        if name.is_some_and(|name| is_selected(lab_name(name))) {
            found.push(line.to_owned());
        }
    }
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let environment = fs::read(entry.path().join("environ")).unwrap_or_default();
        let variables = String::from_utf8_lossy(&environment).into_owned();
        let mut names = variables
            .split('\0')
            .filter_map(|variable| variable.strip_prefix("LB_LAB="));
        if names.any(&is_selected) {
            let command = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            found.push(format!("{} {}", entry.path().display(), command.trim()));
        }
    }
    found.sort();
    found
}

/// Returns the lab's name, which is the part before a suffix such as `-client`, `.json` or `/bpf`.
fn lab_name(name: &str) -> &str {
    name.split(['-', '.', '/']).next().unwrap_or_default()
}
