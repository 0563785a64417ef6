//! Tests the check with both linearizable and non-linearizable histories.

use super::*;
use pg_replica_protocol::ids::NodeId;

fn row(number: u64) -> Row {
    Row { client: 1, number }
}

/// A history of acknowledged writes. Each is given as: row, row that it found (0 for none),
/// time of the request, time of the answer.
fn history(swaps: &[(u64, u64, u64, u64)], unknown: &[(u64, u64)]) -> History {
    let mut history = History::default();
    let ms = Duration::from_millis;
    for &(number, at) in unknown {
        history.begin(row(number), ms(at));
    }
    for &(number, found, invoked, ended) in swaps {
        history.begin(row(number), ms(invoked));
        let operation = Operation {
            row: row(number),
            server: NodeId(1),
            invoked: ms(invoked),
            ended_at: ms(ended),
            ended: Ended::Acknowledged,
            found: (found > 0).then(|| row(found)),
        };
        history.record(operation, ms(0));
    }
    history
}

/// The contradictions in a history if this many epochs had acknowledged commits before it
/// began.
fn texts_of(
    history: &History,
    before: Option<Row>,
    consistency: Consistency,
    primaries: usize,
) -> String {
    let anomalies = find_anomalies(history, before, consistency, &vec![Duration::ZERO; primaries]);
    anomalies.into_iter().map(|anomaly| anomaly.what).collect::<Vec<String>>().join("; ")
}

fn check(
    consistency: Consistency,
    swaps: &[(u64, u64, u64, u64)],
    unknown: &[(u64, u64)],
) -> String {
    texts_of(&history(swaps, unknown), None, consistency, 2)
}

#[test]
fn a_chain_in_the_order_of_time_is_linearizable() {
    let swaps = [(1, 0, 10, 20), (2, 1, 12, 22), (3, 2, 30, 40)];
    assert_eq!(check(Consistency::Linearizable, &swaps, &[]), "");
}

#[test]
fn overlapping_writes_may_have_either_request() {
    assert_eq!(check(Consistency::Linearizable, &[(2, 0, 10, 30), (1, 2, 5, 20)], &[]), "");
}

#[test]
fn a_lost_acknowledged_row_is_reported() {
    let swaps = [(1, 0, 10, 20), (2, 1, 30, 40), (3, 1, 50, 60)];
    let text = check(Consistency::Linearizable, &swaps, &[]);
    assert!(text.contains("both row 2") && text.contains("found row 1"), "{text}");
    // A failover in async mode may do this: nothing after row 2 was requested after the answer
    // to row 3.
    assert_eq!(check(Consistency::OneHistoryAtATime, &swaps, &[]), "");
}

#[test]
fn two_histories_that_alternate_too_often_are_reported_in_async_mode_too() {
    // Rows 2 and 4 are one history, rows 3 and 5 the other. Each was answered before the next
    // request.
    let back = [(1, 0, 10, 20), (2, 1, 30, 40), (3, 1, 50, 60), (4, 2, 70, 80)];
    let text = check(Consistency::OneHistoryAtATime, &back, &[]);
    assert!(text.contains("alternated 3 times by 0.080s, when only 2 epochs"), "{text}");
    assert_eq!(check(Consistency::NoInventedRows, &back, &[]), "");
    // With three epochs it is possible: with row 2, without it, and with it again.
    let often = |swaps| texts_of(&history(swaps, &[]), None, Consistency::OneHistoryAtATime, 3);
    assert_eq!(often(&back), "");
    let again = [back.as_slice(), &[(5, 3, 90, 95)]].concat();
    assert!(often(&again).contains("alternated 4 times"), "{}", often(&again));
}

#[test]
fn only_epochs_that_had_already_acknowledged_commits_count() {
    let ms = Duration::from_millis;
    let text = |swaps: &[(u64, u64, u64, u64)], given: &[u64]| {
        let given: Vec<Duration> = given.iter().map(|at| ms(*at)).collect();
        let anomalies =
            find_anomalies(&history(swaps, &[]), None, Consistency::OneHistoryAtATime, &given);
        anomalies.into_iter().map(|anomaly| anomaly.what).collect::<Vec<String>>().join("; ")
    };
    // The only primary loses row 2, and a failover happens much later.
    let forgotten = [(1, 0, 10, 20), (2, 1, 30, 40), (3, 1, 50, 60)];
    assert_eq!(text(&forgotten, &[0, 50]), "");
    let late = text(&forgotten, &[0, 61]);
    assert!(late.contains("2 rows found row 1") && late.contains("when only 1 epochs"), "{late}");
    // The old primary answers once more after the new one; two more failovers happen later.
    let back = [(1, 0, 10, 20), (2, 1, 30, 40), (3, 1, 50, 60), (4, 2, 70, 80)];
    assert_eq!(text(&back, &[0, 45, 65]), "");
    let late = text(&back, &[0, 45, 90, 95]);
    assert!(
        late.contains("alternated 3 times by 0.080s") && late.contains("when only 2 epochs"),
        "{late}"
    );
}

#[test]
fn one_primary_never_gives_two_writes_the_same_predecessor() {
    // The writes overlap, so their order is unknown.
    let twice = [(1, 0, 10, 20), (2, 1, 30, 60), (3, 1, 30, 60)];
    let text = texts_of(&history(&twice, &[]), None, Consistency::OneHistoryAtATime, 1);
    assert!(text.contains("2 rows found row 1 of client 1"), "{text}");
    assert_eq!(check(Consistency::OneHistoryAtATime, &twice, &[]), "");
    let thrice = [twice.as_slice(), &[(4, 1, 35, 62)]].concat();
    let text = check(Consistency::OneHistoryAtATime, &thrice, &[]);
    assert!(text.contains("3 rows found row 1 of client 1"), "{text}");
}

#[test]
fn the_final_rows_include_acknowledged_and_exclude_refused_ones() {
    let mut history = history(&[(1, 0, 10, 20), (2, 1, 30, 40)], &[(9, 5)]);
    let refused = Operation { row: row(9), ended: Ended::Refused, ..history.operations()[0] };
    history.record(refused, Duration::ZERO);
    let text = |consistency, rows: &[u64], counted: u64| {
        let rows: Vec<Row> = rows.iter().map(|number| row(*number)).collect();
        let counted = Duration::from_millis(counted);
        let wrong = check_final_rows(&history, consistency, &rows, counted);
        wrong.into_iter().map(|anomaly| anomaly.what).collect::<String>()
    };
    assert_eq!(text(Consistency::Linearizable, &[1, 2], 100), "");
    assert!(text(Consistency::Linearizable, &[1], 100).contains("row 2 of client 1 is missing"));
    assert_eq!(text(Consistency::Linearizable, &[1], 35), "", "row 2 was not acknowledged yet");
    assert_eq!(text(Consistency::OneHistoryAtATime, &[1], 100), "", "a failover may lose it");
    assert!(
        text(Consistency::OneHistoryAtATime, &[1, 2, 9], 100).contains("row 9 of client 1 exists")
    );
}

/// Row 9 was the first write after the fork. Its client got no answer.
const FIRST_AFTER_THE_FORK: &[(u64, u64)] = &[(9, 45)];

#[test]
fn alternating_histories_are_reported_even_if_the_start_of_one_is_unknown() {
    let old = [(1, 0, 10, 20), (2, 1, 30, 40), (4, 2, 70, 80), (6, 4, 110, 120)];
    let new = [(3, 9, 50, 60), (5, 3, 90, 95), (7, 5, 130, 140)];
    let both = [old.as_slice(), &new].concat();
    let text = check(Consistency::OneHistoryAtATime, &both, FIRST_AFTER_THE_FORK);
    assert!(text.contains("row 1 of") && text.contains("alternated 3 times by 0.0"), "{text}");
    assert_eq!(check(Consistency::NoInventedRows, &both, FIRST_AFTER_THE_FORK), "");
    // The start of the other chain is unknown too: row 2 found row 8, whose client got no
    // answer.
    let unknown = [FIRST_AFTER_THE_FORK, &[(8, 5)]].concat();
    let old = [(2, 8, 30, 40), (4, 2, 70, 80), (6, 4, 110, 120)];
    let text = check(Consistency::OneHistoryAtATime, &[old, new].concat(), &unknown);
    assert!(text.contains("row 2 of") && text.contains("alternated 3 times by 0.0"), "{text}");
}

#[test]
fn one_primary_may_write_first_to_the_stem_and_then_to_the_branch() {
    // One primary writes the rows 1, 2, 9 and 3. The next one lacks row 9 and continues after
    // row 2.
    let stem = [(1, 0, 10, 20), (2, 1, 30, 40), (3, 9, 50, 60), (4, 2, 70, 80)];
    assert_eq!(check(Consistency::OneHistoryAtATime, &stem, FIRST_AFTER_THE_FORK), "");
    let one_alone = |swaps: &[(u64, u64, u64, u64)]| {
        texts_of(&history(swaps, &[(9, 45), (8, 5)]), None, Consistency::OneHistoryAtATime, 1)
    };
    assert_eq!(one_alone(&stem[..3]), "");
    assert!(one_alone(&stem).contains("alternated 2 times"), "{}", one_alone(&stem));
    // The same, but the first row of the stem has an unknown predecessor too.
    let mut stem = stem;
    stem[0].1 = 8;
    assert_eq!(check(Consistency::OneHistoryAtATime, &stem, &[(9, 45), (8, 5)]), "");
    assert_eq!(one_alone(&stem[..3]), "");
    // A third turn: the primary with row 9 would have to be primary once more.
    let again = [stem.as_slice(), &[(5, 3, 90, 95)]].concat();
    let text = check(Consistency::OneHistoryAtATime, &again, &[(9, 45), (8, 5)]);
    assert!(text.contains("alternated 3 times by 0.095s, when only 2 epochs"), "{text}");
}

#[test]
fn finding_a_row_that_was_never_written_or_refused_is_reported() {
    let text = check(Consistency::NoInventedRows, &[(1, 9, 10, 20)], &[]);
    assert!(text.contains("which no client wrote"), "{text}");
    let mut with_refusal = history(&[(1, 9, 10, 20)], &[(9, 5)]);
    let refused = Operation { row: row(9), ended: Ended::Refused, ..with_refusal.operations()[0] };
    with_refusal.record(refused, Duration::ZERO);
    let text = texts_of(&with_refusal, None, Consistency::NoInventedRows, 1);
    assert!(text.contains("the server had reported an error"), "{text}");
}

#[test]
fn finding_a_row_before_it_was_sent_is_reported() {
    let text = check(Consistency::NoInventedRows, &[(1, 0, 30, 40), (2, 1, 10, 20)], &[]);
    assert!(text.contains("before that was sent"), "{text}");
    let far = [(1, 0, 30, 70), (2, 1, 10, 60), (3, 2, 10, 20)];
    let text = check(Consistency::NoInventedRows, &far, &[]);
    assert!(text.contains("but builds on a row that was sent only"), "{text}");
    let circle = [(1, 2, 10, 20), (2, 1, 10, 20)];
    assert!(check(Consistency::NoInventedRows, &circle, &[]).contains("circle"));
}

#[test]
fn an_unanswered_write_may_have_any_place_in_the_order() {
    // The clients of the rows 8 and 9 got no answer.
    let swaps = [(1, 0, 10, 20), (2, 9, 30, 40), (3, 8, 50, 60)];
    assert_eq!(check(Consistency::Linearizable, &swaps, &[(8, 5), (9, 5)]), "");
}

#[test]
fn chains_that_overlap_are_reported() {
    // Rows 1 and 4 are one chain. Row 2 was sent after the answer to row 1 and answered before
    // row 4 was sent.
    let swaps = [(1, 0, 10, 20), (4, 1, 70, 80), (2, 9, 30, 40)];
    let text = check(Consistency::Linearizable, &swaps, &[(9, 5)]);
    assert!(text.contains("would overlap"), "{text}");
}

#[test]
fn a_contradiction_has_the_time_of_the_answer_that_completed_it() {
    let at = |consistency, swaps: &[(u64, u64, u64, u64)], primaries| {
        let given = vec![Duration::ZERO; primaries];
        let anomalies = find_anomalies(&history(swaps, &[(9, 5)]), None, consistency, &given);
        anomalies[0].at.as_millis()
    };
    let twice = [(1, 0, 10, 20), (2, 1, 30, 40), (3, 1, 50, 60), (4, 2, 70, 80)];
    assert_eq!(at(Consistency::Linearizable, &twice, 1), 60);
    assert_eq!(at(Consistency::OneHistoryAtATime, &twice, 1), 60);
    assert_eq!(at(Consistency::OneHistoryAtATime, &twice, 2), 80);
    let apart = [(1, 0, 10, 20), (4, 1, 70, 80), (2, 9, 30, 40)];
    assert_eq!(at(Consistency::Linearizable, &apart, 1), 70);
    assert_eq!(at(Consistency::NoInventedRows, &[(1, 8, 10, 20)], 1), 20);
    assert_eq!(at(Consistency::NoInventedRows, &[(1, 2, 10, 20), (2, 1, 15, 25)], 1), 25);
}

#[test]
fn the_initial_row_of_the_register_counts_as_the_start() {
    let history = history(&[(1, 7, 10, 20)], &[]);
    assert_ne!(texts_of(&history, None, Consistency::Linearizable, 1), "");
    assert_eq!(texts_of(&history, Some(row(7)), Consistency::Linearizable, 1), "");
}

#[test]
fn finding_an_empty_register_that_was_not_empty_is_reported() {
    let history = history(&[(1, 0, 10, 20), (2, 1, 30, 40)], &[]);
    assert_eq!(texts_of(&history, None, Consistency::Linearizable, 1), "");
    for consistency in
        [Consistency::Linearizable, Consistency::OneHistoryAtATime, Consistency::NoInventedRows]
    {
        let text = texts_of(&history, Some(row(7)), consistency, 1);
        assert_eq!(
            text,
            "row 1 of client 1 found an empty register, which had contained row 7 of client 1"
        );
    }
}
