//! Tests settings whose effect depends on the working directory, or shows in the log.

use std::{env, fs};

use kit::{logs, nodes::Lab, processes::Site, wait::eventually};
use log::LevelFilter;

#[test]
fn a_relative_state_directory_stays_where_it_was_at_the_start() {
    kit::alone(|| {
        let site = Site::new(crate::PROGRAM, "relative");
        fs::create_dir_all(site.path("first/second")).unwrap();
        let lab = Lab::new("relative");
        let builder = lab.builder("n1").state_dir("state");

        env::set_current_dir(site.path("first")).unwrap();
        let node = builder.start().unwrap();
        env::set_current_dir("second").unwrap();

        let joiner = lab.builder("joiner").seed(node.quic_addr().to_string());
        let _joiner = joiner.start().unwrap();
        eventually("the roster has the joiner", || {
            let roster = fs::read(site.path("first/state/roster")).unwrap_or_default();
            String::from_utf8_lossy(&roster).contains("joiner")
        });
    });
}

#[test]
fn a_handler_that_gets_fewer_threads_than_it_asks_for_gets_a_warning() {
    kit::alone(|| {
        logs::capture(LevelFilter::Warn);
        let node = Lab::new("threads").builder("n1").start().unwrap();
        let app = node.register("many").unwrap();

        app.on_message(256, drop).unwrap();
        assert!(logs::alarms().is_empty());

        app.on_request(500, |_| Ok(Vec::new())).unwrap();
        let alarms = logs::alarms();
        assert!(alarms.len() == 1 && alarms[0].is_about("used", 256));
    });
}
