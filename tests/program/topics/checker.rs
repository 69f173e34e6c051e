//! Judges what one subscriber has printed about one publisher.
//!
//! Each message must come in order and once. A message may be absent only after a gap that is large
//! enough for it, or if its process has been replaced and the subscriber is told so.

/// The topic of each message of one process. The index is the number of the message.
pub(super) type Published = Vec<&'static str>;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Line {
    Message {
        topic: String,
        process: usize,
        number: usize,
    },
    Gap(usize),
    Restarted,
}

impl Line {
    /// Reads what follows the publisher's name. A text begins with its process and its number.
    pub(super) fn parse(line: &str) -> Self {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["gap", "of", "up", "to", count, "messages"] => Self::Gap(count.parse().unwrap()),
            ["restarted,", ..] => Self::Restarted,
            [topic, process, number, _padding] => Self::Message {
                topic: topic.strip_suffix(':').unwrap().to_owned(),
                process: process.parse().unwrap(),
                number: number.parse().unwrap(),
            },
            _ => panic!("unexpected line: {line}"),
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    /// Each message of the latest process has arrived, or a gap covers it.
    Complete,
    Behind,
    Wrong(String),
}

pub(super) fn check(processes: &[Published], topics: &[&str], lines: &[Line]) -> Verdict {
    // The process of the last message, unless a restart has been reported since.
    let mut current = None;
    let mut oldest_possible = 0;
    // All messages before this number have arrived, or a gap covers them.
    let mut next = 0;
    let mut gap = 0;

    for line in lines {
        match line {
            Line::Gap(count) => gap += count,
            Line::Restarted => {
                oldest_possible = current.take().unwrap_or(oldest_possible) + 1;
                if oldest_possible >= processes.len() {
                    return Verdict::Wrong("a restart is made up".to_owned());
                }
                next = 0;
                gap = 0;
            }
            Line::Message {
                topic,
                process,
                number,
            } => {
                if *process < oldest_possible || *current.get_or_insert(*process) != *process {
                    return Verdict::Wrong(format!("{line:?} is from the wrong process"));
                }
                let published = &processes[*process];
                if published[*number] != topic || !topics.contains(&topic.as_str()) {
                    return Verdict::Wrong(format!("{line:?} has the wrong topic"));
                }
                if *number < next {
                    return Verdict::Wrong(format!("{line:?} is repeated or late"));
                }
                if count_wanted(&published[next..*number], topics) > gap {
                    return Verdict::Wrong(format!("messages before {line:?} are silently lost"));
                }
                if gap > number - next {
                    return Verdict::Wrong(format!("the gap before {line:?} is too large"));
                }
                next = number + 1;
                gap = 0;
            }
        }
    }

    let latest = processes.len() - 1;
    let lacks_restart = current.is_some_and(|process| process != latest);
    if lacks_restart || count_wanted(&processes[latest][next..], topics) > gap {
        return Verdict::Behind;
    }
    Verdict::Complete
}

fn count_wanted(published: &[&str], topics: &[&str]) -> usize {
    published.iter().filter(|it| topics.contains(it)).count()
}

#[test]
fn the_checker_rejects_what_a_subscriber_without_catch_up_would_print() {
    let one_process = [vec!["news"; 3]];
    assert_eq!(judge(&one_process, "0.0 0.1 0.2"), Verdict::Complete);
    assert_eq!(judge(&one_process, "0.0 gap 0.2"), Verdict::Complete);
    assert_eq!(judge(&one_process, "0.0 0.1"), Verdict::Behind);
    for wrong in ["0.0 0.2", "0.1 0.2", "0.0 0.0", "0.0 gap 0.1", "restart"] {
        let verdict = judge(&one_process, wrong);
        assert!(matches!(verdict, Verdict::Wrong(_)), "{wrong}");
    }

    let two_processes = [vec!["news"; 3], vec!["news"]];
    assert_eq!(judge(&two_processes, "0.0 restart 1.0"), Verdict::Complete);
    assert_eq!(judge(&two_processes, "0.0 0.1 0.2"), Verdict::Behind);
    for wrong in ["0.0 1.0", "0.0 restart 0.0"] {
        let verdict = judge(&two_processes, wrong);
        assert!(matches!(verdict, Verdict::Wrong(_)), "{wrong}");
    }
}

/// Checks a transcript in which `0.1` stands for message 1 of process 0.
fn judge(processes: &[Published], transcript: &str) -> Verdict {
    let lines: Vec<Line> = transcript
        .split(' ')
        .map(|word| match word {
            "gap" => Line::Gap(1),
            "restart" => Line::Restarted,
            message => Line::parse(&format!("news: {} ", message.replace('.', " "))),
        })
        .collect();
    check(processes, &["news"], &lines)
}
