//! Draws the view. It needs 80 x 24 characters. Smaller screens show a part of it.
//!
//! The layout uses only ASCII, so that it works in every locale. Without a Unicode locale, other
//! characters in the data are shown as `?`. States are words, with colors if they are enabled.

use std::cmp::Reverse;
use std::iter;

use lb_api::{
    AgentEvent, LastMinute, ServerStatus, ServiceState, ServiceStatus, TargetStatus, Urgency,
    printable,
};
use lb_config::AdminState;
use ratatui::Frame;
use ratatui::layout::{Alignment, Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Cell, HighlightSpacing, Paragraph, Row, Table, TableState, Wrap};

use super::view::{Load, Mode, View, role};
use crate::cli::color::{Severity, has_colors, is_unicode};
use crate::cli::table::{duration, local_time, per_second, quantity};

/// Maximum number of problems that are shown.
const PROBLEMS_MAX: usize = 3;
/// Maximum number of lines for the cause of the first problem. Its fix has the same limit.
const WRAPPED_LINES_MAX: usize = 5;
/// Maximum number of queues that are shown.
const QUEUES_MAX: usize = 2;
/// Maximum number of services whose requests are shown.
const REQUEST_LINES_MAX: usize = 2;

/// The titles and widths of the columns that show a [`Load`].
const LOAD_COLUMNS: [(&str, u16); 4] = [("OPEN", 6), ("CONN/S", 6), ("IN/S", 6), ("OUT/S", 6)];

const KEYS: [(&str, &str); 10] = [
    ("Up, Down, PgUp, PgDn, Home, End", "select a server"),
    ("Enter", "show why it is UP or DOWN, and its last events"),
    (
        "/",
        "filter: show rows with all these words, for example: kv down",
    ),
    ("Esc", "clear the filter"),
    (
        "s",
        "sort by name, state, open connections, connections, bytes",
    ),
    (
        "d",
        "drain: no new connections; open ones are reset after a deadline",
    ),
    ("r", "ready: end a drain or maintenance"),
    ("Ctrl-L", "redraw the screen"),
    ("q, Ctrl-C", "quit"),
    ("leader?", "claims to lead, gets no writes; Enter shows why"),
];

pub(super) fn draw(view: &mut View, frame: &mut Frame<'_>) {
    let area = frame.area();
    let status_text = status_lines(view, area.width.into());
    // Services get at most a fifth of the screen, to leave room for the servers.
    let service_rows = view
        .snapshot
        .status
        .configured_services()
        .count()
        .min(usize::from(area.height) / 5);
    let event_rows = if area.height >= 16 {
        area.height / 4
    } else {
        0
    };
    let [
        head,
        status_area,
        services_area,
        servers_area,
        events_area,
        foot,
    ] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(status_text.len() as u16),
        Constraint::Length(service_rows as u16 + 2),
        Constraint::Min(2),
        Constraint::Length(event_rows),
        Constraint::Length(1),
    ])
    .areas(area);
    draw_head(view, frame, head);
    frame.render_widget(Text::from(status_text), status_area);
    draw_services(view, frame, services_area);
    let lower_area = Rect {
        height: servers_area.height + events_area.height,
        ..servers_area
    };
    match view.mode {
        Mode::Help => draw_help(frame, lower_area),
        Mode::Details => draw_details(view, frame, lower_area),
        Mode::List | Mode::Filter | Mode::Confirm(_) => {
            draw_servers(view, frame, servers_area);
            let events = &view.snapshot.events;
            draw_events(events.iter().collect(), frame, events_area);
        }
    }
    frame.render_widget(foot_line(view), foot);
    if !is_unicode() {
        let cells = frame.buffer_mut().content.iter_mut();
        for cell in cells.filter(|cell| !cell.symbol().is_ascii()) {
            cell.set_symbol("?");
        }
    }
}

fn style(severity: Severity) -> Style {
    if !has_colors() {
        return Style::new();
    }
    Style::new().fg(match severity {
        Severity::Good => Color::Green,
        Severity::Warning => Color::Yellow,
        Severity::Bad => Color::Red,
    })
}

fn title(text: &str) -> Line<'_> {
    Line::styled(text, Modifier::BOLD)
}

/// Returns a line without control characters, because it may contain text from servers.
fn line(text: &str) -> Line<'static> {
    Line::from(printable(text))
}

fn draw_head(view: &View, frame: &mut Frame<'_>, area: Rect) {
    let status = &view.snapshot.status;
    let uptime = duration(status.uptime_ms);
    let title = format!(
        "lb {} on {}, up {uptime}",
        status.version,
        status.attachment()
    );
    let load = view.load();
    let (connections, bytes) = (per_second(load.connections), load.bytes_in + load.bytes_out);
    let open = quantity(load.open);
    let load = format!(
        "{open} open, {connections} conn/s, {} bytes/s",
        per_second(bytes)
    );
    frame.render_widget(Line::styled(printable(&title), Modifier::BOLD), area);
    // If there is not enough room, the load is cut off.
    let load = Line::from(load);
    let width = (load.width() as u16).min(area.width.saturating_sub(title.len() as u16 + 1));
    let right = Rect {
        x: area.right() - width,
        width,
        ..area
    };
    frame.render_widget(load, right);
}

/// Splits a text between words into lines of at most `width` characters.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(last) if last.chars().count() + 1 + word.chars().count() <= width => {
                last.push(' ');
                last.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Splits a text into indented lines. The first line begins with `marker`.
fn wrap_with_marker(marker: char, text: &str, width: usize) -> impl Iterator<Item = Line<'static>> {
    let markers = iter::once(marker).chain(iter::repeat(' '));
    let lines = markers.zip(wrap(text, width.saturating_sub(2)));
    lines
        .take(WRAPPED_LINES_MAX)
        .map(|(marker, text)| line(&format!("{marker} {text}")))
}

/// Returns the lines about current problems and queues. If there is no problem, the first line says
/// so.
fn status_lines(view: &View, width: usize) -> Vec<Line<'static>> {
    if let Some(reason) = &view.disconnected {
        let age = duration(view.snapshot.at.elapsed().as_millis() as u64);
        let mut lines = wrap(&format!("! {reason}"), width);
        lines.push(format!(
            "! waiting for the agent; the data below is {age} old"
        ));
        let lines = lines
            .iter()
            .map(|text| line(text).style(style(Severity::Bad)));
        return lines.collect();
    }
    let mut lines = Vec::new();
    for (index, concern) in view.concerns.iter().take(PROBLEMS_MAX).enumerate() {
        let severity = match concern.urgency {
            Urgency::Now => Severity::Bad,
            Urgency::Soon | Urgency::Note => Severity::Warning,
        };
        if index == 0 {
            let cause = wrap_with_marker('!', &concern.what, width);
            lines.extend(cause.map(|line| line.style(style(severity))));
            lines.extend(wrap_with_marker(' ', &concern.mend, width));
        } else {
            lines.extend(
                wrap_with_marker('!', &concern.what, width)
                    .take(2)
                    .map(|line| line.style(style(severity))),
            );
        }
    }
    if let more @ 1.. = view.concerns.len().saturating_sub(PROBLEMS_MAX) {
        lines.push(line(&format!("! and {more} more: lb status")).style(style(Severity::Bad)));
    }
    if lines.is_empty() {
        lines.push(line("every service has a server").style(style(Severity::Good)));
    }
    let peers = view.snapshot.status.describe_peers();
    lines.extend(
        peers
            .iter()
            .flat_map(|peers| wrap(peers, width))
            .map(|text| line(&text)),
    );
    lines.extend(request_lines(view));
    lines.extend(queue_lines(&view.snapshot.status.services));
    lines
}

/// Describes the requests of the services in the mode `http`, the busiest ones first.
fn request_lines(view: &View) -> Vec<Line<'static>> {
    let services = view.snapshot.stats.services.iter().filter_map(|it| {
        Some((
            &it.service,
            it.requests?,
            view.service_load(&it.service).requests,
        ))
    });
    let mut services = Vec::from_iter(services);
    services.sort_by(|a, b| b.2.total_cmp(&a.2));
    let services = services.into_iter().take(REQUEST_LINES_MAX);
    let mut lines = Vec::new();
    for (name, requests, rate) in services {
        lines.push(line(&format!(
            "{name}: {} req/s; {requests}",
            per_second(rate)
        )));
        let service = view
            .snapshot
            .status
            .services
            .iter()
            .find(|it| it.name == *name);
        lines.extend(service.and_then(|it| time_line(it.last_minute.as_ref()?)));
    }
    lines
}

/// Describes the times of the last minute: all of it, the part in `lb`, and the slowest server.
fn time_line(minute: &LastMinute) -> Option<Line<'static>> {
    let (all, wait) = (minute.all.answer?, minute.wait?);
    let servers = minute.servers.iter();
    let servers = servers.filter_map(|it| Some((&it.server, it.all.answer?)));
    let slowest = servers.max_by(|a, b| a.1.p99_ms.total_cmp(&b.1.p99_ms));
    let slowest = slowest.map_or_else(String::new, |(name, it)| format!(", slowest {name} {it}"));
    Some(line(&format!("  median/p99 {all}, in lb {wait}{slowest}")))
}

/// Describes the queues in which connections wait or have waited, the longest ones first.
fn queue_lines(services: &[ServiceStatus]) -> Vec<Line<'static>> {
    let queues = services.iter().filter_map(|service| {
        let queue = service.queue.filter(|queue| queue.waiting_max > 0)?;
        Some((&service.name, queue))
    });
    let mut queues: Vec<_> = queues.collect();
    queues.sort_by_key(|(_, queue)| Reverse(queue.waiting));
    let lines = queues.into_iter().take(QUEUES_MAX).map(|(name, queue)| {
        let longest = match queue.waiting {
            0 => String::new(),
            _ => format!(", longest {}", duration(queue.longest_ms)),
        };
        line(&format!(
            "queue of {name}: {} wait{longest}; {} admitted, {} gave up, {} refused",
            quantity(queue.waiting),
            quantity(queue.admitted),
            quantity(queue.abandoned),
            quantity(queue.rejected),
        ))
    });
    lines.collect()
}

fn state(word: &str) -> Cell<'static> {
    let style = Severity::for_state(word).map(style).unwrap_or_default();
    Cell::new(word.to_owned()).style(style)
}

fn right(text: impl Into<String>) -> Cell<'static> {
    Cell::new(Text::from(text.into()).alignment(Alignment::Right))
}

fn load_cells(load: Load) -> [Cell<'static>; 4] {
    [
        right(quantity(load.open)),
        right(per_second(load.connections)),
        right(per_second(load.bytes_in)),
        right(per_second(load.bytes_out)),
    ]
}

fn draw_services(view: &View, frame: &mut Frame<'_>, area: Rect) {
    let all = view.snapshot.status.merged_services();
    let rows_max = usize::from(area.height).saturating_sub(2);
    let mut services: Vec<_> = all.iter().collect();
    if services.len() > rows_max {
        // Not all services fit. Show those with problems first, then those that use the pool of the
        // selected server.
        let pool = view.selected.as_ref().map(|(pool, _)| pool);
        services.sort_by_key(|service| {
            (
                service.state == ServiceState::Serving,
                Some(&service.pool) != pool,
            )
        });
    }
    let longest = services
        .iter()
        .map(|service| service.name.as_str().len())
        .max();
    let name_width = longest
        .unwrap_or(0)
        .clamp(7, usize::from(area.width / 4).max(7)) as u16;
    let table_is_full = view.snapshot.stats.table.refuses;
    let state_width = if table_is_full { 10 } else { 9 };
    let mut widths = vec![
        Constraint::Length(name_width),
        Constraint::Length(state_width),
    ];
    widths.extend(LOAD_COLUMNS.map(|(_, width)| Constraint::Length(width)));
    widths.extend([Constraint::Length(21), Constraint::Fill(1)]);
    let header = [Cell::new("SERVICE"), Cell::new("STATE")].into_iter();
    let header = header.chain(LOAD_COLUMNS.map(|(title, _)| right(title)));
    let hidden_count = all.len().saturating_sub(rows_max);
    let targets_title = match hidden_count {
        0 => "TARGETS".to_owned(),
        more => format!("TARGETS ({more} more services)"),
    };
    let header = header.chain([Cell::new("LISTEN"), Cell::new(targets_title)]);
    let rows = services.into_iter().take(rows_max).map(|service| {
        let names = |targets: &[TargetStatus]| {
            Vec::from_iter(targets.iter().map(|target| target.server.as_str())).join(" ")
        };
        let reads = service
            .reads
            .iter()
            .map(|reads| format!(" / {}", names(&reads.targets)));
        let targets = names(&service.targets) + &reads.collect::<String>();
        let cells = [
            Cell::new(service.name.to_string()),
            state(service.state.label(table_is_full)),
        ];
        let cells = cells
            .into_iter()
            .chain(load_cells(view.service_load(&service.name)));
        Row::new(cells.chain([Cell::new(service.listen.to_string()), Cell::new(targets)]))
    });
    let table = Table::new(rows, widths).header(Row::new(header).style(Modifier::BOLD));
    frame.render_widget(table, area);
}

fn draw_servers(view: &mut View, frame: &mut Frame<'_>, area: Rect) {
    let rows = view.rows();
    let name = |(pool, server): &(&lb_api::PoolStatus, &ServerStatus)| {
        format!("{}/{}", pool.name, server.name)
    };
    let longest = rows.iter().map(|row| name(row).len()).max().unwrap_or(0);
    let width = longest.clamp(7, usize::from(area.width / 4).max(7)) as u16;
    let role_widths = rows.iter().map(|(pool, server)| role(pool, server).len());
    let role_width = role_widths.fold("replica".len(), usize::max) as u16;
    let mut widths = vec![
        Constraint::Length(width),
        Constraint::Length(5),
        Constraint::Length(role_width),
    ];
    widths.extend(LOAD_COLUMNS.map(|(_, width)| Constraint::Length(width)));
    widths.extend([Constraint::Length(6), Constraint::Fill(1)]);
    let header = ["SERVER", "STATE", "ROLE"].map(Cell::new).into_iter();
    let header = header.chain(LOAD_COLUMNS.map(|(title, _)| right(title)));
    let header = header.chain([right("SINCE"), Cell::new("LAST CHECK")]);
    let shown = rows.iter().map(|row @ &(pool, server)| {
        let role = role(pool, server);
        let cells = [
            Cell::new(name(row)),
            Cell::new(server.state.word()).style(
                Severity::for_server(pool, server)
                    .map(style)
                    .unwrap_or_default(),
            ),
            Cell::new(role).style(match role {
                "leader" => Style::new().add_modifier(Modifier::BOLD),
                _ => Style::new(),
            }),
        ];
        let load = load_cells(view.server_load(&pool.name, &server.name));
        let cells = cells.into_iter().chain(load);
        Row::new(cells.chain([
            right(duration(server.since_ms)),
            Cell::new(last_check(pool, server)),
        ]))
    });
    let table = Table::new(shown, widths)
        .header(Row::new(header).style(Modifier::BOLD))
        .highlight_symbol(">")
        .highlight_spacing(HighlightSpacing::Always)
        .row_highlight_style(Modifier::REVERSED);
    let mut table_state = TableState::new()
        .with_offset(view.offset)
        .with_selected(view.selected_row());
    frame.render_stateful_widget(table, area, &mut table_state);
    view.offset = table_state.offset();
}

/// In 80 columns, only the start is visible. So the lag and the cause come before the duration.
fn last_check(pool: &lb_api::PoolStatus, server: &ServerStatus) -> String {
    if let Some(reason) = &server.unreachable {
        return printable(&format!("unreachable: {reason}"));
    }
    let Some(check) = &server.check else {
        return "none yet".to_owned();
    };
    let took = duration(check.took_ms);
    let detail = match check.detail.is_empty() {
        true => String::new(),
        false => format!(": {}", check.detail),
    };
    let first = server.first_failure.as_ref();
    let first = first.map_or_else(String::new, |first| format!(", first {}", first.code));
    let lag = crate::cli::status::current_lag(server).filter(|&lag| lag > 0);
    let code = &check.code;
    printable(&match lag {
        Some(lag) => format!("{code}, lag {}{detail}", pool.advice.lag(lag)),
        None if check.has_passed() => format!("{code} {took}{detail}"),
        None => format!("{code}{first}{detail}, after {took}"),
    })
}

/// Draws the latest events that fit the area.
fn draw_events(events: Vec<&AgentEvent>, frame: &mut Frame<'_>, area: Rect) {
    if area.height < 2 {
        return;
    }
    let events_max = usize::from(area.height) - 1;
    let first_shown = events.len().saturating_sub(events_max);
    let mut lines = vec![title("EVENTS")];
    for event in &events[first_shown..] {
        // Omit the year and the time zone.
        let time = local_time(event.at_ms);
        let time = time.get(5..19).unwrap_or(&time).to_owned();
        let (marker, style) = match event.bad {
            true => ("!", style(Severity::Warning)),
            false => (" ", Style::new()),
        };
        let text = Span::styled(format!("{marker} {}", printable(&event.text)), style);
        lines.push(Line::from(vec![Span::raw(format!("{time} ")), text]));
    }
    frame.render_widget(Text::from(lines), area);
}

/// Draws the details of the selected server: the output of `lb explain`, and its events.
fn draw_details(view: &View, frame: &mut Frame<'_>, area: Rect) {
    let Some((pool, server)) = view.selected_server() else {
        frame.render_widget(Line::from("the server no longer exists"), area);
        return;
    };
    let (name, since) = (&server.name, duration(server.since_ms));
    let summary = format!(
        "{}/{name} at {}: {} for {since}",
        pool.name, server.address, server.state
    );
    let mut lines = vec![line(&summary).style(Modifier::BOLD)];
    lines.extend(
        server
            .why
            .iter()
            .map(|explanation| line(&format!("  {explanation}"))),
    );
    let services = view.snapshot.status.services.iter();
    lines.extend(services.filter(|it| it.pool == pool.name).filter_map(|it| {
        let minute = it.last_minute.as_ref()?.server(name)?;
        Some(line(&format!(
            "  service {}, last minute: {minute}",
            it.name
        )))
    }));
    let width = usize::from(area.width).max(1);
    let height: usize = lines.iter().map(|line| line.width().div_ceil(width)).sum();
    let height = (height as u16 + 1).min(area.height);
    let explanation = Paragraph::new(lines).wrap(Wrap { trim: false });
    let [above, below] =
        Layout::vertical([Constraint::Length(height), Constraint::Fill(1)]).areas(area);
    frame.render_widget(explanation, above);
    let events = view.snapshot.events.iter();
    let events = events.filter(|event| {
        event.pool.as_ref() == Some(&pool.name)
            && event.server.as_ref().is_none_or(|server| server == name)
    });
    draw_events(events.collect(), frame, below);
}

fn draw_help(frame: &mut Frame<'_>, area: Rect) {
    let widths = [Constraint::Length(32), Constraint::Fill(1)];
    let rows = KEYS.map(|(key, description)| Row::new([key, description]));
    let header = Row::new(["KEYS", ""]).style(Modifier::BOLD);
    frame.render_widget(Table::new(rows, widths).header(header), area);
}

/// Returns the last line: the available keys, a question, or the result of a change.
fn foot_line(view: &View) -> Line<'static> {
    let reversed = |text: String| Line::styled(printable(&text), Modifier::REVERSED);
    let chosen = view.selected.as_ref();
    let chosen = chosen.map_or(String::new(), |(pool, server)| format!("{pool}/{server}"));
    match (&view.mode, &view.message) {
        (Mode::Confirm(AdminState::Ready), _) => reversed(format!(
            "(y/n) Make {chosen} ready? It gets new connections again, if its checks pass."
        )),
        (Mode::Confirm(_), _) => reversed(match view.selected_server() {
            Some((pool, server)) if pool.leader.as_ref() == Some(&server.name) => {
                format!(
                    "(y/n) Drain {chosen}? It is the leader: writes fail until another one leads."
                )
            }
            _ => format!(
                "(y/n) Drain {chosen}? No new connections. Open ones are reset after a deadline."
            ),
        }),
        (Mode::Filter, _) => reversed(format!("/{}_  Enter keeps it, Esc clears it", view.filter)),
        (Mode::List | Mode::Details | Mode::Help, Some(message)) => reversed(message.clone()),
        (Mode::Help, None) => Line::from("any key goes back"),
        (Mode::Details, None) => Line::from("d drain  r ready  q quit  any other key goes back"),
        (Mode::List, None) => {
            let filter = match view.filter.is_empty() {
                true => "/ filter".to_owned(),
                false => format!("/{} Esc clears", view.filter),
            };
            let sort = view.sort.word();
            Line::from(printable(&format!(
                "Enter details  {filter}  s sort: {sort}  d drain  r ready  ? help  q quit"
            )))
        }
    }
}
