//! The table of the slot's troubles, and a case for each other fix that has steps.

mod brokers;
mod operator;
mod privileges;
mod publications;
mod servers;
mod slots;
pub(super) mod tables;

use walpost::base::fix::FixId;

use self::operator::{Repair, Trouble};
use super::{changes, troubles};

/// Defines a test for each row and case, and a `match` that does not compile if a fix is in no list.
macro_rules! fixes {
    (
        $(mod $group:ident {
            $($from:ident::$trouble:ident: $exits:expr, $findings:expr, $words:expr => $($fix:ident)? $(($by_hand:path))?;)*
        })*
        run { $($id:ident: $($ask:literal $module:ident::$cause:ident),+;)* }
        not_run { $($other:ident,)* }
    ) => {
        $(mod $group {
            use super::*;
            $(#[test]
            fn $trouble() {
                operator::diagnose(&Trouble {
                    cause: $from::$trouble,
                    exits: $exits,
                    findings: &$findings,
                    words: &$words,
                    repair: $(Repair::Steps(FixId::$fix))? $(Repair::ByHand($by_hand))?,
                });
            })*
        })*

        mod others {
            use super::*;
            $($(#[test]
            fn $cause() {
                operator::follow(FixId::$id, $ask, $module::$cause);
            })+)*
        }

        #[expect(unreachable_patterns, reason = "several troubles have the same fix")]
        const _: fn(FixId) = |id| match id {
            $(FixId::$id)|* $($($(| FixId::$fix)?)*)* $(| FixId::$other)* => {}
        };
    };
}

fixes! {
    // The slot's troubles. A row has the fields of `Trouble`; a repair in parentheses is done by hand.
    mod stopped {
        troubles::before_init: (4, 0), ["slot.initialised"], ["never initialised"] => Init;
        slots::never_initialised: (4, 0), ["slot.initialised"], ["never initialised"] => Init;
        troubles::init_interrupted: (4, 0), ["slot.initialised"], ["is not ready"] => Init;
        troubles::dropped: (4, 3), ["slot.there"], ["is missing", "it was dropped"] => Recover;
        troubles::invalidated: (4, 3), ["slot.there"], ["is lost"] => Recover;
        troubles::promoted: (4, 3), ["slot.there"], ["timeline changed"] => Recover;
        troubles::restored: (4, 3), ["slot.there"], ["is missing"] => Recover;
        troubles::with_two_phase: (4, 3), ["slot.there"], ["was created with two_phase"] => Recover;
        troubles::of_another_plugin: (4, 3), ["slot.there"], ["has plugin test_decoding"] => (troubles::drop_slot);
        troubles::of_another_database: (4, 3), ["slot.there"], ["belongs to database"] => (troubles::drop_slot);
        troubles::created_again: (4, 3), ["slot.position"], ["was moved, or dropped"] => Recover;

        troubles::second_service: (4, 3), ["publication.unchanged"],
            ["which this configuration lacks", "`postgres.slot` of its own"] => (troubles::take_own_slot);
        troubles::second_service_in_one_publication: (4, 3), ["publication.unchanged"],
            ["names other tables", "public.outbox", "`postgres.slot` of its own"] => (troubles::take_own_slot);
        troubles::changed_back: (4, 3), ["publication.unchanged"],
            ["has changed since init", "dropped and created again", "--accept-publication"] => Recover;
        troubles::changed_with_deleted_rows: (4, 3), ["publication.unchanged"], ["has changed since init"] => Recover;
        troubles::where_narrowed: (4, 3), ["publication.unchanged"], ["has changed since init"] => Recover;
        troubles::dropped_with_deleted_rows: (4, 3), ["publication.there"], ["is missing"] => (troubles::drain_then_recover);
        publications::without_the_row_filter: (4, 3), ["table.published"], ["row filter"] => SetRowFilter;

        troubles::table_replaced: (4, 3), ["table.published"], ["does not cover"] => AddTable;
        troubles::advanced_and_table_renamed: (2, 3), ["table.there", "slot.position"],
            ["table public.outbox does not exist", "its new name", "public.other"] => (troubles::follow_rename);

        changes::rewritten_beside_a_gap: (4, 3), ["publication.unchanged"],
            ["has changed since init", "rewrote public.part", "and public.part never was UNLOGGED"] => Recover;
        changes::table_added_beside_a_rewrite: (4, 3), ["table.published"],
            ["does not cover", "rewrote public.part", "is enough if public.part never was UNLOGGED"] => ChangeTables;
        changes::filter_added_beside_a_rewrite: (4, 3), ["table.published"],
            ["row filter", "rewrote public.part", "is enough if public.part never was UNLOGGED"] => SetRowFilter;
        changes::replaced_after_a_lost_slot: (4, 3), ["slot.there"], ["is missing"] => (changes::copy_and_recover);
        changes::replaced_during_a_backfill: (4, 3), ["publication.unchanged"], ["has changed since init"] => (changes::copy_and_accept);
        changes::renamed_among_all_tables: (2, 3), ["table.there"],
            ["table public.outbox does not exist", "its new name, public.other"] => (changes::take_the_new_name);
        changes::renamed_in_a_published_schema: (2, 3), ["table.there"],
            ["table public.outbox does not exist", "its new name, public.other"] => (changes::configure_both_tables);
        changes::dropped_with_waiting_events: (4, 3), ["publication.unchanged"],
            ["no longer exists", "public.legacy"] => (changes::create_the_table_again);
        changes::dropped_without_waiting_events: (4, 3), ["publication.unchanged"],
            ["no longer exists", "To go on without it, stop the publisher"] => ChangeTables;

        tables::foreign_partition: (4, 3), ["table.published"], ["is a foreign table"] => DetachForeignPartition;
    }
    mod running {
        publications::altered: (4, 3), ["publication.unchanged"], ["has changed since init"] => Recover;
        publications::without_the_table: (4, 3), ["table.published"], ["does not cover"] => AddTable;
        publications::without_inserts: (4, 3), ["table.published"], ["leaves out inserts"] => PublishInserts;
        publications::with_a_column_list: (4, 3), ["table.published"], ["has a column list"] => RemoveColumnList;
        publications::with_a_row_filter: (4, 3), ["table.published"], ["row filter"] => RemoveRowFilter;
        tables::unlogged: (4, 3), ["table.published"], ["are not in the WAL"] => SetLogged;
        tables::inherited: (4, 3), ["table.published"], ["inherits from"] => Disinherit;
    }
    // `tests/slow.txt` must not list these, or CI would run them on only one version.
    mod versions {
        publications::by_partition_on_every_version: (4, 3), ["table.published"],
            ["under their own names", "SET (publish_via_partition_root = true)"] => PublishViaRoot;
        publications::missing_on_every_version: (4, 3), ["publication.there"], ["is missing"] => RecreatePublication;
        troubles::publication_misspelled_on_every_version: (4, 3), ["publication.there"],
            ["is missing", "set `postgres.publication`"] => (troubles::correct_publication);
        changes::publication_narrowed_on_every_version: (4, 3), ["publication.unchanged"],
            ["has changed since init"] => (changes::drain_the_former_publication);
        changes::generated_key_on_every_version: (4, 3), ["table.published"], ["generated", "map a path"] => (changes::map_a_path);
    }
    // The other fixes: the fix, the command that prints it, and what causes it.
    run {
        Migrate: "status" slots::older_schema;
        TakeOver: "init" slots::with_a_connectors_plugin;
        DropBlockingSlot: "init --from-slot NAME_old" slots::name_of_the_copy_taken;
        ReplaceUnusableSlot: "init" slots::older_than_the_publication, "check" slots::two_phase;
        DropSlotOfOldDatabase: "recover" slots::restored_beside_the_original;
        ChooseRows: "recover" slots::restored_from_a_dump;
        AdvanceSequence: "recover" slots::restored_with_numbered_events;
        InitShard: "status" troubles::shard_never_initialised;
        PublishExistingRows: "init" slots::rows_before_init;
        MoveDeadLetters: "init" slots::dead_letter_of_a_former_slot;
        CreateSequence: "check" slots::sequence_dropped;
        EnableFailover: "check" servers::failover_wanted_on_every_version;

        PublishGeneratedColumns: "init" publications::without_generated_columns_on_every_version;
        NarrowPublication: "check" publications::with_updates_of_a_keyless_table;

        CreateTable: "init" tables::no_table, "check" tables::no_delayed_table;
        CreateTableSchema: "init --create-table" tables::no_schema;
        ChangeTables: "check" tables::own_table_after_a_trial, "status" tables::second_table;
        PublishReplacedTable: "init --accept-publication" tables::replaced;
        SetLogged: "init" tables::unlogged_before_init;
        AddOrderColumn: "check" tables::only_a_time_to_order_by;
        IndexOrderColumn: "check" tables::order_without_index;
        TuneAutovacuum: "check" tables::vacuumed_late;
        IndexUnsent: "check" tables::unsent_without_index;
        IndexDelayed: "check" tables::delayed_without_index;
        DropDelayedColumn: "check" tables::delayed_with_a_computed_column;

        GrantConnect: "check" privileges::no_connect;
        GrantReplication: "check" privileges::no_replication;
        GrantSystemFunctions: "status" privileges::no_system_function;
        BypassRowSecurity: "check" privileges::row_security;
        CreateSchema: "init" privileges::may_not_create_the_schema;
        GrantCreatePublication: "check" privileges::nobody_may_create;
        CreatePublication: "init" privileges::table_of_the_application;
        GrantCreateTable: "init --create-table" privileges::may_not_create_a_table;
        TakeOverSchema: "recover" privileges::restored_without_owners;
        GrantStatus: "check" privileges::schema_of_another_role;
        GrantSchema: "check" privileges::may_not_write_dead_letters;
        GrantDeadLetterCounts: "status" privileges::may_not_count_dead_letters;
        GrantSequence: "check" privileges::may_not_note_the_position;
        GrantRead: "recover" privileges::may_not_read;
        GrantCleanup: "check" privileges::may_not_delete;
        GrantCleanupSequence: "check" privileges::may_not_read_the_sequence;
        GrantMarking: "check" privileges::may_not_mark;
        GrantDelayed: "check" privileges::may_not_move;
        GrantDelayedSequence: "check" privileges::may_not_number_moved_rows;
        GrantDump: "init" privileges::owner_may_not_dump;
        GrantConsumer: "check" privileges::consumer_may_not_release;

        SetWalLevel: "check" servers::wal_level_replica;
        RaiseSlots: "recover" servers::no_free_slot;
        LimitWal: "check" servers::no_wal_limit;
        RaiseDecodingMemory: "check" servers::batch_job;
        RestrictMessages: "check" publications::running;
        ProtectFile: "check" servers::readable_secret;

        CreateTopic: "check" brokers::no_topic;
        AllowTopic: "check" brokers::topic_denied;
        AllowTopicSettings: "check" brokers::settings_denied;
        AddPartitions: "check" brokers::too_few_partitions;
        StopCompaction: "check" brokers::compacted;
        KeepTimestamps: "check" brokers::append_times;
        AllowGroup: "check" brokers::group_denied;
        AllowReading: "check" brokers::reading_denied;
        AllowReceipts: "check" brokers::receipts_denied;
        AllowTransactions: "check" brokers::transactions_denied;
        ConfigureReceipts: "check" brokers::receipts_compacted, "check" brokers::receipts_too_small_and_short_lived;
    }
    // The alternatives for managed servers and Patroni are only text, and are not run either.
    not_run {
        // It needs 1 GiB of WAL, an idle hour or 200 million transactions.
        DropForgottenSlot,
        // It needs PostgreSQL 18, so `manual::idle_timeout` runs it.
        DisableIdleTimeout,
        // It needs three brokers.
        RequireTwoReplicas,
        // They need version 2 of rabbitmqadmin, which does not come with the broker.
        DeclareExchange,
        DeclareQueue,
    }
}
