//! A case for each fix that has steps: the fix, the command that prints it, and what causes it.

mod brokers;
mod operator;
mod privileges;
mod publications;
mod servers;
mod slots;
mod tables;

use walpost::base::fix::FixId;

use super::troubles;

/// Defines a test for each case, and a `match` that does not compile if a fix is in neither list.
macro_rules! fixes {
    (run { $($id:ident: $($ask:literal $module:ident::$cause:ident),+;)* } not_run { $($other:ident,)* }) => {
        $($(#[test]
        fn $cause() {
            operator::follow(FixId::$id, $ask, $module::$cause);
        })+)*

        const _: fn(FixId) = |id| match id {
            $(FixId::$id)|* $(| FixId::$other)* => {}
        };
    };
}

fixes! {
    run {
        Init: "status" slots::never_initialised;
        Migrate: "status" slots::older_schema;
        TakeOver: "init" slots::with_a_connectors_plugin;
        DropBlockingSlot: "init --from-slot NAME_old" slots::name_of_the_copy_taken;
        ReplaceUnusableSlot: "init" slots::older_than_the_publication, "check" slots::two_phase;
        Recover: "check" troubles::dropped, "status" publications::altered;
        DropSlotOfOldDatabase: "recover" slots::restored_beside_the_original;
        ChooseRows: "recover" slots::restored_from_a_dump;
        AdvanceSequence: "recover" slots::restored_with_numbered_events;
        InitShard: "status" troubles::shard_never_initialised;
        PublishExistingRows: "init" slots::rows_before_init;
        MoveDeadLetters: "init" slots::dead_letter_of_a_former_slot;
        CreateSequence: "check" slots::sequence_dropped;
        EnableFailover: "check" servers::failover_wanted_on_every_version;

        RecreatePublication: "check" publications::missing;
        AddTable: "status" publications::without_the_table;
        PublishInserts: "status" publications::without_inserts;
        PublishViaRoot: "status" publications::by_partition;
        RemoveColumnList: "status" publications::with_a_column_list;
        RemoveRowFilter: "status" publications::with_a_row_filter;
        SetRowFilter: "status" publications::without_the_row_filter;
        PublishGeneratedColumns: "init" publications::without_generated_columns_on_every_version;
        NarrowPublication: "check" publications::with_updates_of_a_keyless_table;

        CreateTable: "init" tables::no_table, "check" tables::no_delayed_table;
        CreateTableSchema: "init --create-table" tables::no_schema;
        ChangeTables: "check" tables::own_table_after_a_trial, "status" tables::second_table;
        PublishReplacedTable: "init --accept-publication" tables::replaced;
        SetLogged: "status" tables::unlogged, "init" tables::unlogged_before_init;
        DetachForeignPartition: "status" tables::foreign_partition;
        Disinherit: "status" tables::inherited;
        AddOrderColumn: "check" tables::only_a_time_to_order_by;
        IndexOrderColumn: "check" tables::order_without_index;
        TuneAutovacuum: "check" tables::vacuumed_late;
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
        // It needs three brokers.
        RequireTwoReplicas,
        // They need version 2 of rabbitmqadmin, which does not come with the broker.
        DeclareExchange,
        DeclareQueue,
    }
}
