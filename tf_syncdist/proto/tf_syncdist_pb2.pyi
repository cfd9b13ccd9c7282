from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DataType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DATA_TYPE_UNSPECIFIED: _ClassVar[DataType]
    FLOAT32: _ClassVar[DataType]
    FLOAT64: _ClassVar[DataType]
    INT32: _ClassVar[DataType]
    INT64: _ClassVar[DataType]
    FLOAT16: _ClassVar[DataType]
    BFLOAT16: _ClassVar[DataType]
    UINT64: _ClassVar[DataType]

class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OUTCOME_UNSPECIFIED: _ClassVar[Outcome]
    CONTRIBUTED: _ClassVar[Outcome]
    LATE: _ClassVar[Outcome]
    REPLAYED: _ClassVar[Outcome]
    MISSED: _ClassVar[Outcome]

class Leave(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEAVE_UNSPECIFIED: _ClassVar[Leave]
    FINISHED: _ClassVar[Leave]
    FAILED: _ClassVar[Leave]
    PREEMPTED: _ClassVar[Leave]
    INTERRUPTED: _ClassVar[Leave]
    HUNG: _ClassVar[Leave]
    TIMED_OUT: _ClassVar[Leave]

class CenterAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CENTER_ACTION_UNSPECIFIED: _ClassVar[CenterAction]
    CENTER_READ: _ClassVar[CenterAction]
    CENTER_MIX: _ClassVar[CenterAction]
    CENTER_GIVE: _ClassVar[CenterAction]
    CENTER_DESCRIBE: _ClassVar[CenterAction]

class CenterVerdict(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CENTER_VERDICT_UNSPECIFIED: _ClassVar[CenterVerdict]
    CENTER_DONE: _ClassVar[CenterVerdict]
    CENTER_TOO_STALE: _ClassVar[CenterVerdict]
    CENTER_REPEATED: _ClassVar[CenterVerdict]
    CENTER_ABSENT: _ClassVar[CenterVerdict]

class WaitFor(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WAIT_FOR_CUTOFF: _ClassVar[WaitFor]
    WAIT_FOR_CUTOFF_AND_WORKER_0: _ClassVar[WaitFor]
    WAIT_FOR_ALL: _ClassVar[WaitFor]
    WAIT_FOR_LIVE: _ClassVar[WaitFor]
    WAIT_FOR_LOWEST: _ClassVar[WaitFor]
    WAIT_FOR_NONE: _ClassVar[WaitFor]
    WAIT_FOR_ABSENT: _ClassVar[WaitFor]

class Absence(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SKIP: _ClassVar[Absence]
    REPEAT: _ClassVar[Absence]
    WAIT: _ClassVar[Absence]
    TOO_LARGE: _ClassVar[Absence]

class HangVerdict(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NO_HANG: _ClassVar[HangVerdict]
    KEEP_WAITING: _ClassVar[HangVerdict]
    EVICTED: _ClassVar[HangVerdict]
    SKIP_ADVANCED: _ClassVar[HangVerdict]

class Change(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CHANGE_UNSPECIFIED: _ClassVar[Change]
    FIT_STOPS: _ClassVar[Change]
    RATES_AGREED: _ClassVar[Change]
    PASS_ENDS: _ClassVar[Change]
    JOB_ENDS: _ClassVar[Change]
    FIT_FAILS: _ClassVar[Change]
    CHECKPOINT_DUE: _ClassVar[Change]
    JOB_FAILS: _ClassVar[Change]
    FIT_COMPLETES: _ClassVar[Change]
    SCRIPT_ENDS: _ClassVar[Change]
    SCRIPT_EXITS: _ClassVar[Change]
    WORKER_FAILS: _ClassVar[Change]

class Fault(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NO_FAULT: _ClassVar[Fault]
    UNKNOWN_STATUS: _ClassVar[Fault]
    SCRIPT_ERROR: _ClassVar[Fault]
    FAILING_EXIT: _ClassVar[Fault]
DATA_TYPE_UNSPECIFIED: DataType
FLOAT32: DataType
FLOAT64: DataType
INT32: DataType
INT64: DataType
FLOAT16: DataType
BFLOAT16: DataType
UINT64: DataType
OUTCOME_UNSPECIFIED: Outcome
CONTRIBUTED: Outcome
LATE: Outcome
REPLAYED: Outcome
MISSED: Outcome
LEAVE_UNSPECIFIED: Leave
FINISHED: Leave
FAILED: Leave
PREEMPTED: Leave
INTERRUPTED: Leave
HUNG: Leave
TIMED_OUT: Leave
CENTER_ACTION_UNSPECIFIED: CenterAction
CENTER_READ: CenterAction
CENTER_MIX: CenterAction
CENTER_GIVE: CenterAction
CENTER_DESCRIBE: CenterAction
CENTER_VERDICT_UNSPECIFIED: CenterVerdict
CENTER_DONE: CenterVerdict
CENTER_TOO_STALE: CenterVerdict
CENTER_REPEATED: CenterVerdict
CENTER_ABSENT: CenterVerdict
WAIT_FOR_CUTOFF: WaitFor
WAIT_FOR_CUTOFF_AND_WORKER_0: WaitFor
WAIT_FOR_ALL: WaitFor
WAIT_FOR_LIVE: WaitFor
WAIT_FOR_LOWEST: WaitFor
WAIT_FOR_NONE: WaitFor
WAIT_FOR_ABSENT: WaitFor
SKIP: Absence
REPEAT: Absence
WAIT: Absence
TOO_LARGE: Absence
NO_HANG: HangVerdict
KEEP_WAITING: HangVerdict
EVICTED: HangVerdict
SKIP_ADVANCED: HangVerdict
CHANGE_UNSPECIFIED: Change
FIT_STOPS: Change
RATES_AGREED: Change
PASS_ENDS: Change
JOB_ENDS: Change
FIT_FAILS: Change
CHECKPOINT_DUE: Change
JOB_FAILS: Change
FIT_COMPLETES: Change
SCRIPT_ENDS: Change
SCRIPT_EXITS: Change
WORKER_FAILS: Change
NO_FAULT: Fault
UNKNOWN_STATUS: Fault
SCRIPT_ERROR: Fault
FAILING_EXIT: Fault

class ToAggregator(_message.Message):
    __slots__ = ("hello", "contribution", "late", "step_finished", "manifest", "state_chunk", "state_request", "goodbye", "collective_part", "stop_request", "enter_pass", "segment", "segment_answer", "epoch_begun", "resume", "stored_result", "stored_collective", "state_manifest", "ack", "first_batch", "offer", "local_result", "places", "state", "center_open", "center_request", "heard", "commit_request", "state_ack", "termination_grace", "fit_completed", "fit_result_request", "fit_result_chunk", "fit_label", "scattered_chunk", "input_outline", "layer_means", "pass_summary", "compiling", "training_report")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTION_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    STEP_FINISHED_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_FIELD_NUMBER: _ClassVar[int]
    STATE_CHUNK_FIELD_NUMBER: _ClassVar[int]
    STATE_REQUEST_FIELD_NUMBER: _ClassVar[int]
    GOODBYE_FIELD_NUMBER: _ClassVar[int]
    COLLECTIVE_PART_FIELD_NUMBER: _ClassVar[int]
    STOP_REQUEST_FIELD_NUMBER: _ClassVar[int]
    ENTER_PASS_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_ANSWER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_BEGUN_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    STORED_RESULT_FIELD_NUMBER: _ClassVar[int]
    STORED_COLLECTIVE_FIELD_NUMBER: _ClassVar[int]
    STATE_MANIFEST_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    FIRST_BATCH_FIELD_NUMBER: _ClassVar[int]
    OFFER_FIELD_NUMBER: _ClassVar[int]
    LOCAL_RESULT_FIELD_NUMBER: _ClassVar[int]
    PLACES_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    CENTER_OPEN_FIELD_NUMBER: _ClassVar[int]
    CENTER_REQUEST_FIELD_NUMBER: _ClassVar[int]
    HEARD_FIELD_NUMBER: _ClassVar[int]
    COMMIT_REQUEST_FIELD_NUMBER: _ClassVar[int]
    STATE_ACK_FIELD_NUMBER: _ClassVar[int]
    TERMINATION_GRACE_FIELD_NUMBER: _ClassVar[int]
    FIT_COMPLETED_FIELD_NUMBER: _ClassVar[int]
    FIT_RESULT_REQUEST_FIELD_NUMBER: _ClassVar[int]
    FIT_RESULT_CHUNK_FIELD_NUMBER: _ClassVar[int]
    FIT_LABEL_FIELD_NUMBER: _ClassVar[int]
    SCATTERED_CHUNK_FIELD_NUMBER: _ClassVar[int]
    INPUT_OUTLINE_FIELD_NUMBER: _ClassVar[int]
    LAYER_MEANS_FIELD_NUMBER: _ClassVar[int]
    PASS_SUMMARY_FIELD_NUMBER: _ClassVar[int]
    COMPILING_FIELD_NUMBER: _ClassVar[int]
    TRAINING_REPORT_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    contribution: Contribution
    late: LateContribution
    step_finished: StepFinished
    manifest: Manifest
    state_chunk: StateChunk
    state_request: StateRequest
    goodbye: Goodbye
    collective_part: CollectivePart
    stop_request: StopRequest
    enter_pass: EnterPass
    segment: Segment
    segment_answer: SegmentAnswer
    epoch_begun: EpochBegun
    resume: Resume
    stored_result: Result
    stored_collective: CollectiveResult
    state_manifest: StateManifest
    ack: Ack
    first_batch: FirstBatch
    offer: Contribution
    local_result: LocalResult
    places: Places
    state: JobState
    center_open: CenterOpen
    center_request: CenterRequest
    heard: StepOver
    commit_request: CommitRequest
    state_ack: StateId
    termination_grace: TerminationGrace
    fit_completed: FitCompleted
    fit_result_request: FitResultRequest
    fit_result_chunk: FitResultChunk
    fit_label: FitLabel
    scattered_chunk: ScatteredChunk
    input_outline: InputOutline
    layer_means: LayerMeans
    pass_summary: PassSummary
    compiling: Compiling
    training_report: TrainingReport
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., contribution: _Optional[_Union[Contribution, _Mapping]] = ..., late: _Optional[_Union[LateContribution, _Mapping]] = ..., step_finished: _Optional[_Union[StepFinished, _Mapping]] = ..., manifest: _Optional[_Union[Manifest, _Mapping]] = ..., state_chunk: _Optional[_Union[StateChunk, _Mapping]] = ..., state_request: _Optional[_Union[StateRequest, _Mapping]] = ..., goodbye: _Optional[_Union[Goodbye, _Mapping]] = ..., collective_part: _Optional[_Union[CollectivePart, _Mapping]] = ..., stop_request: _Optional[_Union[StopRequest, _Mapping]] = ..., enter_pass: _Optional[_Union[EnterPass, _Mapping]] = ..., segment: _Optional[_Union[Segment, _Mapping]] = ..., segment_answer: _Optional[_Union[SegmentAnswer, _Mapping]] = ..., epoch_begun: _Optional[_Union[EpochBegun, _Mapping]] = ..., resume: _Optional[_Union[Resume, _Mapping]] = ..., stored_result: _Optional[_Union[Result, _Mapping]] = ..., stored_collective: _Optional[_Union[CollectiveResult, _Mapping]] = ..., state_manifest: _Optional[_Union[StateManifest, _Mapping]] = ..., ack: _Optional[_Union[Ack, _Mapping]] = ..., first_batch: _Optional[_Union[FirstBatch, _Mapping]] = ..., offer: _Optional[_Union[Contribution, _Mapping]] = ..., local_result: _Optional[_Union[LocalResult, _Mapping]] = ..., places: _Optional[_Union[Places, _Mapping]] = ..., state: _Optional[_Union[JobState, _Mapping]] = ..., center_open: _Optional[_Union[CenterOpen, _Mapping]] = ..., center_request: _Optional[_Union[CenterRequest, _Mapping]] = ..., heard: _Optional[_Union[StepOver, _Mapping]] = ..., commit_request: _Optional[_Union[CommitRequest, _Mapping]] = ..., state_ack: _Optional[_Union[StateId, _Mapping]] = ..., termination_grace: _Optional[_Union[TerminationGrace, _Mapping]] = ..., fit_completed: _Optional[_Union[FitCompleted, _Mapping]] = ..., fit_result_request: _Optional[_Union[FitResultRequest, _Mapping]] = ..., fit_result_chunk: _Optional[_Union[FitResultChunk, _Mapping]] = ..., fit_label: _Optional[_Union[FitLabel, _Mapping]] = ..., scattered_chunk: _Optional[_Union[ScatteredChunk, _Mapping]] = ..., input_outline: _Optional[_Union[InputOutline, _Mapping]] = ..., layer_means: _Optional[_Union[LayerMeans, _Mapping]] = ..., pass_summary: _Optional[_Union[PassSummary, _Mapping]] = ..., compiling: _Optional[_Union[Compiling, _Mapping]] = ..., training_report: _Optional[_Union[TrainingReport, _Mapping]] = ...) -> None: ...

class Training(_message.Message):
    __slots__ = ("epoch", "epochs", "step", "steps", "remaining_seconds", "logs", "curve")
    class Point(_message.Message):
        __slots__ = ("round", "loss")
        ROUND_FIELD_NUMBER: _ClassVar[int]
        LOSS_FIELD_NUMBER: _ClassVar[int]
        round: float
        loss: float
        def __init__(self, round: _Optional[float] = ..., loss: _Optional[float] = ...) -> None: ...
    class LogsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    EPOCHS_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    REMAINING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LOGS_FIELD_NUMBER: _ClassVar[int]
    CURVE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    epochs: int
    step: int
    steps: int
    remaining_seconds: float
    logs: _containers.ScalarMap[str, float]
    curve: _containers.RepeatedCompositeFieldContainer[Training.Point]
    def __init__(self, epoch: _Optional[int] = ..., epochs: _Optional[int] = ..., step: _Optional[int] = ..., steps: _Optional[int] = ..., remaining_seconds: _Optional[float] = ..., logs: _Optional[_Mapping[str, float]] = ..., curve: _Optional[_Iterable[_Union[Training.Point, _Mapping]]] = ...) -> None: ...

class TrainingReport(_message.Message):
    __slots__ = ("training", "fit", "joined_at", "checkpoint_age_seconds", "checkpoint_error", "has_saved")
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    FIT_FIELD_NUMBER: _ClassVar[int]
    JOINED_AT_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_ERROR_FIELD_NUMBER: _ClassVar[int]
    HAS_SAVED_FIELD_NUMBER: _ClassVar[int]
    training: Training
    fit: int
    joined_at: int
    checkpoint_age_seconds: float
    checkpoint_error: str
    has_saved: bool
    def __init__(self, training: _Optional[_Union[Training, _Mapping]] = ..., fit: _Optional[int] = ..., joined_at: _Optional[int] = ..., checkpoint_age_seconds: _Optional[float] = ..., checkpoint_error: _Optional[str] = ..., has_saved: bool = ...) -> None: ...

class ToWorker(_message.Message):
    __slots__ = ("welcome", "result", "step_over", "manifest_verdict", "state_chunk", "give_state", "history_gone", "all_gone", "notice", "collective_result", "segment", "segment_answer", "want_result", "state_manifest", "ack", "cutoff_plan", "local_sum", "state", "neighbours", "center_state", "center_value", "next_term", "commit_reply", "want_state", "scattered_chunk", "fit_result_request", "fit_result_chunk", "input_error", "checkpoint_saved")
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    STEP_OVER_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_VERDICT_FIELD_NUMBER: _ClassVar[int]
    STATE_CHUNK_FIELD_NUMBER: _ClassVar[int]
    GIVE_STATE_FIELD_NUMBER: _ClassVar[int]
    HISTORY_GONE_FIELD_NUMBER: _ClassVar[int]
    ALL_GONE_FIELD_NUMBER: _ClassVar[int]
    NOTICE_FIELD_NUMBER: _ClassVar[int]
    COLLECTIVE_RESULT_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_ANSWER_FIELD_NUMBER: _ClassVar[int]
    WANT_RESULT_FIELD_NUMBER: _ClassVar[int]
    STATE_MANIFEST_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    CUTOFF_PLAN_FIELD_NUMBER: _ClassVar[int]
    LOCAL_SUM_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    NEIGHBOURS_FIELD_NUMBER: _ClassVar[int]
    CENTER_STATE_FIELD_NUMBER: _ClassVar[int]
    CENTER_VALUE_FIELD_NUMBER: _ClassVar[int]
    NEXT_TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_REPLY_FIELD_NUMBER: _ClassVar[int]
    WANT_STATE_FIELD_NUMBER: _ClassVar[int]
    SCATTERED_CHUNK_FIELD_NUMBER: _ClassVar[int]
    FIT_RESULT_REQUEST_FIELD_NUMBER: _ClassVar[int]
    FIT_RESULT_CHUNK_FIELD_NUMBER: _ClassVar[int]
    INPUT_ERROR_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_SAVED_FIELD_NUMBER: _ClassVar[int]
    welcome: Welcome
    result: Result
    step_over: StepOver
    manifest_verdict: ManifestVerdict
    state_chunk: StateChunk
    give_state: GiveState
    history_gone: HistoryGone
    all_gone: AllGone
    notice: Notice
    collective_result: CollectiveResult
    segment: Segment
    segment_answer: SegmentAnswer
    want_result: WantResult
    state_manifest: StateManifest
    ack: Ack
    cutoff_plan: CutoffPlan
    local_sum: LocalSum
    state: JobState
    neighbours: Neighbours
    center_state: CenterState
    center_value: CenterValue
    next_term: int
    commit_reply: CommitReply
    want_state: StateId
    scattered_chunk: ScatteredChunk
    fit_result_request: FitResultRequest
    fit_result_chunk: FitResultChunk
    input_error: InputError
    checkpoint_saved: bool
    def __init__(self, welcome: _Optional[_Union[Welcome, _Mapping]] = ..., result: _Optional[_Union[Result, _Mapping]] = ..., step_over: _Optional[_Union[StepOver, _Mapping]] = ..., manifest_verdict: _Optional[_Union[ManifestVerdict, _Mapping]] = ..., state_chunk: _Optional[_Union[StateChunk, _Mapping]] = ..., give_state: _Optional[_Union[GiveState, _Mapping]] = ..., history_gone: _Optional[_Union[HistoryGone, _Mapping]] = ..., all_gone: _Optional[_Union[AllGone, _Mapping]] = ..., notice: _Optional[_Union[Notice, _Mapping]] = ..., collective_result: _Optional[_Union[CollectiveResult, _Mapping]] = ..., segment: _Optional[_Union[Segment, _Mapping]] = ..., segment_answer: _Optional[_Union[SegmentAnswer, _Mapping]] = ..., want_result: _Optional[_Union[WantResult, _Mapping]] = ..., state_manifest: _Optional[_Union[StateManifest, _Mapping]] = ..., ack: _Optional[_Union[Ack, _Mapping]] = ..., cutoff_plan: _Optional[_Union[CutoffPlan, _Mapping]] = ..., local_sum: _Optional[_Union[LocalSum, _Mapping]] = ..., state: _Optional[_Union[JobState, _Mapping]] = ..., neighbours: _Optional[_Union[Neighbours, _Mapping]] = ..., center_state: _Optional[_Union[CenterState, _Mapping]] = ..., center_value: _Optional[_Union[CenterValue, _Mapping]] = ..., next_term: _Optional[int] = ..., commit_reply: _Optional[_Union[CommitReply, _Mapping]] = ..., want_state: _Optional[_Union[StateId, _Mapping]] = ..., scattered_chunk: _Optional[_Union[ScatteredChunk, _Mapping]] = ..., fit_result_request: _Optional[_Union[FitResultRequest, _Mapping]] = ..., fit_result_chunk: _Optional[_Union[FitResultChunk, _Mapping]] = ..., input_error: _Optional[_Union[InputError, _Mapping]] = ..., checkpoint_saved: bool = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("protocol", "worker", "incarnation", "num_workers", "cutoff", "shard", "num_shards", "history_rounds", "history_bytes", "host", "deterministic", "address", "min_workers", "detection_seconds", "snapshot", "propagation", "credit_bytes", "steps_ahead", "center", "serves", "strategy", "standbys", "term", "lost", "has_ps", "standby", "elastic", "cluster_workers", "cluster_ps", "has_found_job", "traits", "repeats_rounds", "waits_for_absent")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    NUM_WORKERS_FIELD_NUMBER: _ClassVar[int]
    CUTOFF_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NUM_SHARDS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    DETERMINISTIC_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    MIN_WORKERS_FIELD_NUMBER: _ClassVar[int]
    DETECTION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    STEPS_AHEAD_FIELD_NUMBER: _ClassVar[int]
    CENTER_FIELD_NUMBER: _ClassVar[int]
    SERVES_FIELD_NUMBER: _ClassVar[int]
    STRATEGY_FIELD_NUMBER: _ClassVar[int]
    STANDBYS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    HAS_PS_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    ELASTIC_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_WORKERS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_PS_FIELD_NUMBER: _ClassVar[int]
    HAS_FOUND_JOB_FIELD_NUMBER: _ClassVar[int]
    TRAITS_FIELD_NUMBER: _ClassVar[int]
    REPEATS_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_ABSENT_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    worker: int
    incarnation: int
    num_workers: int
    cutoff: str
    shard: int
    num_shards: int
    history_rounds: int
    history_bytes: int
    host: str
    deterministic: bool
    address: str
    min_workers: int
    detection_seconds: float
    snapshot: WorkerSnapshot
    propagation: str
    credit_bytes: int
    steps_ahead: int
    center: str
    serves: str
    strategy: str
    standbys: int
    term: int
    lost: _containers.RepeatedScalarFieldContainer[int]
    has_ps: bool
    standby: int
    elastic: bool
    cluster_workers: _containers.RepeatedScalarFieldContainer[str]
    cluster_ps: _containers.RepeatedScalarFieldContainer[str]
    has_found_job: bool
    traits: _containers.RepeatedScalarFieldContainer[str]
    repeats_rounds: bool
    waits_for_absent: bool
    def __init__(self, protocol: _Optional[int] = ..., worker: _Optional[int] = ..., incarnation: _Optional[int] = ..., num_workers: _Optional[int] = ..., cutoff: _Optional[str] = ..., shard: _Optional[int] = ..., num_shards: _Optional[int] = ..., history_rounds: _Optional[int] = ..., history_bytes: _Optional[int] = ..., host: _Optional[str] = ..., deterministic: bool = ..., address: _Optional[str] = ..., min_workers: _Optional[int] = ..., detection_seconds: _Optional[float] = ..., snapshot: _Optional[_Union[WorkerSnapshot, _Mapping]] = ..., propagation: _Optional[str] = ..., credit_bytes: _Optional[int] = ..., steps_ahead: _Optional[int] = ..., center: _Optional[str] = ..., serves: _Optional[str] = ..., strategy: _Optional[str] = ..., standbys: _Optional[int] = ..., term: _Optional[int] = ..., lost: _Optional[_Iterable[int]] = ..., has_ps: bool = ..., standby: _Optional[int] = ..., elastic: bool = ..., cluster_workers: _Optional[_Iterable[str]] = ..., cluster_ps: _Optional[_Iterable[str]] = ..., has_found_job: bool = ..., traits: _Optional[_Iterable[str]] = ..., repeats_rounds: bool = ..., waits_for_absent: bool = ...) -> None: ...

class JobState(_message.Message):
    __slots__ = ("term", "number", "members", "before", "terms", "idle_shards", "decided", "job_seed", "epoch", "variables", "has_begun", "partners", "pinned_results", "entered_pass", "offered", "processes", "processes_before", "began_at", "fit_labels", "schedule", "tallies", "inputs", "share_changes", "examples", "former_groups")
    TERM_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    TERMS_FIELD_NUMBER: _ClassVar[int]
    IDLE_SHARDS_FIELD_NUMBER: _ClassVar[int]
    DECIDED_FIELD_NUMBER: _ClassVar[int]
    JOB_SEED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VARIABLES_FIELD_NUMBER: _ClassVar[int]
    HAS_BEGUN_FIELD_NUMBER: _ClassVar[int]
    PARTNERS_FIELD_NUMBER: _ClassVar[int]
    PINNED_RESULTS_FIELD_NUMBER: _ClassVar[int]
    ENTERED_PASS_FIELD_NUMBER: _ClassVar[int]
    OFFERED_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_BEFORE_FIELD_NUMBER: _ClassVar[int]
    BEGAN_AT_FIELD_NUMBER: _ClassVar[int]
    FIT_LABELS_FIELD_NUMBER: _ClassVar[int]
    SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    TALLIES_FIELD_NUMBER: _ClassVar[int]
    INPUTS_FIELD_NUMBER: _ClassVar[int]
    SHARE_CHANGES_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    FORMER_GROUPS_FIELD_NUMBER: _ClassVar[int]
    term: int
    number: int
    members: _containers.RepeatedScalarFieldContainer[int]
    before: _containers.RepeatedScalarFieldContainer[int]
    terms: _containers.RepeatedScalarFieldContainer[int]
    idle_shards: _containers.RepeatedCompositeFieldContainer[IdleShards]
    decided: _containers.RepeatedCompositeFieldContainer[StepDecision]
    job_seed: int
    epoch: EpochBegun
    variables: _containers.RepeatedScalarFieldContainer[int]
    has_begun: bool
    partners: _containers.RepeatedCompositeFieldContainer[Partner]
    pinned_results: _containers.RepeatedCompositeFieldContainer[PinnedResult]
    entered_pass: int
    offered: _containers.RepeatedScalarFieldContainer[int]
    processes: _containers.RepeatedScalarFieldContainer[int]
    processes_before: _containers.RepeatedScalarFieldContainer[int]
    began_at: float
    fit_labels: _containers.RepeatedCompositeFieldContainer[FitLabel]
    schedule: _containers.RepeatedCompositeFieldContainer[Schedule]
    tallies: _containers.RepeatedCompositeFieldContainer[WorkerTally]
    inputs: _containers.RepeatedCompositeFieldContainer[InputRecord]
    share_changes: _containers.RepeatedCompositeFieldContainer[ShareChange]
    examples: _containers.RepeatedCompositeFieldContainer[ExampleCount]
    former_groups: _containers.RepeatedCompositeFieldContainer[FormerGroup]
    def __init__(self, term: _Optional[int] = ..., number: _Optional[int] = ..., members: _Optional[_Iterable[int]] = ..., before: _Optional[_Iterable[int]] = ..., terms: _Optional[_Iterable[int]] = ..., idle_shards: _Optional[_Iterable[_Union[IdleShards, _Mapping]]] = ..., decided: _Optional[_Iterable[_Union[StepDecision, _Mapping]]] = ..., job_seed: _Optional[int] = ..., epoch: _Optional[_Union[EpochBegun, _Mapping]] = ..., variables: _Optional[_Iterable[int]] = ..., has_begun: bool = ..., partners: _Optional[_Iterable[_Union[Partner, _Mapping]]] = ..., pinned_results: _Optional[_Iterable[_Union[PinnedResult, _Mapping]]] = ..., entered_pass: _Optional[int] = ..., offered: _Optional[_Iterable[int]] = ..., processes: _Optional[_Iterable[int]] = ..., processes_before: _Optional[_Iterable[int]] = ..., began_at: _Optional[float] = ..., fit_labels: _Optional[_Iterable[_Union[FitLabel, _Mapping]]] = ..., schedule: _Optional[_Iterable[_Union[Schedule, _Mapping]]] = ..., tallies: _Optional[_Iterable[_Union[WorkerTally, _Mapping]]] = ..., inputs: _Optional[_Iterable[_Union[InputRecord, _Mapping]]] = ..., share_changes: _Optional[_Iterable[_Union[ShareChange, _Mapping]]] = ..., examples: _Optional[_Iterable[_Union[ExampleCount, _Mapping]]] = ..., former_groups: _Optional[_Iterable[_Union[FormerGroup, _Mapping]]] = ...) -> None: ...

class FormerGroup(_message.Message):
    __slots__ = ("outsiders", "holders")
    OUTSIDERS_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    outsiders: _containers.RepeatedScalarFieldContainer[int]
    holders: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, outsiders: _Optional[_Iterable[int]] = ..., holders: _Optional[_Iterable[int]] = ...) -> None: ...

class ExampleCount(_message.Message):
    __slots__ = ("fit", "total", "late", "absent", "nonfinite", "in_batches", "first_step", "next_step", "updates", "absent_workers", "has_warned", "is_routine", "rescaling")
    FIT_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_FIELD_NUMBER: _ClassVar[int]
    IN_BATCHES_FIELD_NUMBER: _ClassVar[int]
    FIRST_STEP_FIELD_NUMBER: _ClassVar[int]
    NEXT_STEP_FIELD_NUMBER: _ClassVar[int]
    UPDATES_FIELD_NUMBER: _ClassVar[int]
    ABSENT_WORKERS_FIELD_NUMBER: _ClassVar[int]
    HAS_WARNED_FIELD_NUMBER: _ClassVar[int]
    IS_ROUTINE_FIELD_NUMBER: _ClassVar[int]
    RESCALING_FIELD_NUMBER: _ClassVar[int]
    fit: int
    total: float
    late: float
    absent: float
    nonfinite: float
    in_batches: bool
    first_step: int
    next_step: int
    updates: int
    absent_workers: _containers.RepeatedScalarFieldContainer[int]
    has_warned: bool
    is_routine: bool
    rescaling: float
    def __init__(self, fit: _Optional[int] = ..., total: _Optional[float] = ..., late: _Optional[float] = ..., absent: _Optional[float] = ..., nonfinite: _Optional[float] = ..., in_batches: bool = ..., first_step: _Optional[int] = ..., next_step: _Optional[int] = ..., updates: _Optional[int] = ..., absent_workers: _Optional[_Iterable[int]] = ..., has_warned: bool = ..., is_routine: bool = ..., rescaling: _Optional[float] = ...) -> None: ...

class StepInput(_message.Message):
    __slots__ = ("batch_size", "reads_next_pass", "is_skipped", "is_complete", "example_size", "seconds", "traits", "why_fixed", "has_overflowed", "is_accumulating", "previous_batch_size")
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    READS_NEXT_PASS_FIELD_NUMBER: _ClassVar[int]
    IS_SKIPPED_FIELD_NUMBER: _ClassVar[int]
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    EXAMPLE_SIZE_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    TRAITS_FIELD_NUMBER: _ClassVar[int]
    WHY_FIXED_FIELD_NUMBER: _ClassVar[int]
    HAS_OVERFLOWED_FIELD_NUMBER: _ClassVar[int]
    IS_ACCUMULATING_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    batch_size: int
    reads_next_pass: bool
    is_skipped: bool
    is_complete: bool
    example_size: float
    seconds: float
    traits: _containers.RepeatedScalarFieldContainer[str]
    why_fixed: str
    has_overflowed: bool
    is_accumulating: bool
    previous_batch_size: int
    def __init__(self, batch_size: _Optional[int] = ..., reads_next_pass: bool = ..., is_skipped: bool = ..., is_complete: bool = ..., example_size: _Optional[float] = ..., seconds: _Optional[float] = ..., traits: _Optional[_Iterable[str]] = ..., why_fixed: _Optional[str] = ..., has_overflowed: bool = ..., is_accumulating: bool = ..., previous_batch_size: _Optional[int] = ...) -> None: ...

class ShareChange(_message.Message):
    __slots__ = ("step", "shares")
    STEP_FIELD_NUMBER: _ClassVar[int]
    SHARES_FIELD_NUMBER: _ClassVar[int]
    step: int
    shares: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, step: _Optional[int] = ..., shares: _Optional[_Iterable[int]] = ...) -> None: ...

class ShareLoad(_message.Message):
    __slots__ = ("fraction", "seconds", "compile_seconds", "min_fraction", "max_fraction", "remaining_steps", "keeps_gradients")
    FRACTION_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    COMPILE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MIN_FRACTION_FIELD_NUMBER: _ClassVar[int]
    MAX_FRACTION_FIELD_NUMBER: _ClassVar[int]
    REMAINING_STEPS_FIELD_NUMBER: _ClassVar[int]
    KEEPS_GRADIENTS_FIELD_NUMBER: _ClassVar[int]
    fraction: float
    seconds: float
    compile_seconds: float
    min_fraction: float
    max_fraction: float
    remaining_steps: int
    keeps_gradients: bool
    def __init__(self, fraction: _Optional[float] = ..., seconds: _Optional[float] = ..., compile_seconds: _Optional[float] = ..., min_fraction: _Optional[float] = ..., max_fraction: _Optional[float] = ..., remaining_steps: _Optional[int] = ..., keeps_gradients: bool = ...) -> None: ...

class WorkerTally(_message.Message):
    __slots__ = ("incarnation", "total", "earlier", "uncounted")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    EARLIER_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    total: RoundCounts
    earlier: RoundCounts
    uncounted: int
    def __init__(self, incarnation: _Optional[int] = ..., total: _Optional[_Union[RoundCounts, _Mapping]] = ..., earlier: _Optional[_Union[RoundCounts, _Mapping]] = ..., uncounted: _Optional[int] = ...) -> None: ...

class RoundCounts(_message.Message):
    __slots__ = ("contributed", "late", "replayed", "missed", "nonfinite")
    CONTRIBUTED_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_FIELD_NUMBER: _ClassVar[int]
    contributed: int
    late: int
    replayed: int
    missed: int
    nonfinite: int
    def __init__(self, contributed: _Optional[int] = ..., late: _Optional[int] = ..., replayed: _Optional[int] = ..., missed: _Optional[int] = ..., nonfinite: _Optional[int] = ...) -> None: ...

class Schedule(_message.Message):
    __slots__ = ("step", "is_layered")
    STEP_FIELD_NUMBER: _ClassVar[int]
    IS_LAYERED_FIELD_NUMBER: _ClassVar[int]
    step: int
    is_layered: bool
    def __init__(self, step: _Optional[int] = ..., is_layered: bool = ...) -> None: ...

class PinnedResult(_message.Message):
    __slots__ = ("header", "payload")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    header: CollectiveResult
    payload: bytes
    def __init__(self, header: _Optional[_Union[CollectiveResult, _Mapping]] = ..., payload: _Optional[bytes] = ...) -> None: ...

class Partner(_message.Message):
    __slots__ = ("worker", "address", "is_done")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    IS_DONE_FIELD_NUMBER: _ClassVar[int]
    worker: int
    address: str
    is_done: bool
    def __init__(self, worker: _Optional[int] = ..., address: _Optional[str] = ..., is_done: bool = ...) -> None: ...

class WorkerSnapshot(_message.Message):
    __slots__ = ("aggregator", "step", "state", "term", "is_void", "held", "contributed", "late", "replayed", "missed", "variables", "nonfinite", "center_version", "center_fit", "center_revision", "stored_collectives", "examples")
    AGGREGATOR_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    IS_VOID_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTED_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    VARIABLES_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_FIELD_NUMBER: _ClassVar[int]
    CENTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    CENTER_FIT_FIELD_NUMBER: _ClassVar[int]
    CENTER_REVISION_FIELD_NUMBER: _ClassVar[int]
    STORED_COLLECTIVES_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    aggregator: int
    step: int
    state: JobState
    term: int
    is_void: bool
    held: _containers.RepeatedCompositeFieldContainer[HeldStep]
    contributed: int
    late: int
    replayed: int
    missed: int
    variables: _containers.RepeatedScalarFieldContainer[int]
    nonfinite: int
    center_version: int
    center_fit: int
    center_revision: int
    stored_collectives: int
    examples: ExampleCount
    def __init__(self, aggregator: _Optional[int] = ..., step: _Optional[int] = ..., state: _Optional[_Union[JobState, _Mapping]] = ..., term: _Optional[int] = ..., is_void: bool = ..., held: _Optional[_Iterable[_Union[HeldStep, _Mapping]]] = ..., contributed: _Optional[int] = ..., late: _Optional[int] = ..., replayed: _Optional[int] = ..., missed: _Optional[int] = ..., variables: _Optional[_Iterable[int]] = ..., nonfinite: _Optional[int] = ..., center_version: _Optional[int] = ..., center_fit: _Optional[int] = ..., center_revision: _Optional[int] = ..., stored_collectives: _Optional[int] = ..., examples: _Optional[_Union[ExampleCount, _Mapping]] = ...) -> None: ...

class HeldStep(_message.Message):
    __slots__ = ("step", "done", "all_reduces", "slices")
    STEP_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    ALL_REDUCES_FIELD_NUMBER: _ClassVar[int]
    SLICES_FIELD_NUMBER: _ClassVar[int]
    step: int
    done: bool
    all_reduces: int
    slices: _containers.RepeatedCompositeFieldContainer[HeldSlice]
    def __init__(self, step: _Optional[int] = ..., done: bool = ..., all_reduces: _Optional[int] = ..., slices: _Optional[_Iterable[_Union[HeldSlice, _Mapping]]] = ...) -> None: ...

class HeldSlice(_message.Message):
    __slots__ = ("all_reduce", "slice")
    ALL_REDUCE_FIELD_NUMBER: _ClassVar[int]
    SLICE_FIELD_NUMBER: _ClassVar[int]
    all_reduce: int
    slice: int
    def __init__(self, all_reduce: _Optional[int] = ..., slice: _Optional[int] = ...) -> None: ...

class WantResult(_message.Message):
    __slots__ = ("step", "all_reduce", "slice")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ALL_REDUCE_FIELD_NUMBER: _ClassVar[int]
    SLICE_FIELD_NUMBER: _ClassVar[int]
    step: int
    all_reduce: int
    slice: int
    def __init__(self, step: _Optional[int] = ..., all_reduce: _Optional[int] = ..., slice: _Optional[int] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("window_steps", "host", "step", "aggregator", "is_void", "again", "term", "state")
    WINDOW_STEPS_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    AGGREGATOR_FIELD_NUMBER: _ClassVar[int]
    IS_VOID_FIELD_NUMBER: _ClassVar[int]
    AGAIN_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    window_steps: int
    host: str
    step: int
    aggregator: int
    is_void: bool
    again: bool
    term: int
    state: JobState
    def __init__(self, window_steps: _Optional[int] = ..., host: _Optional[str] = ..., step: _Optional[int] = ..., aggregator: _Optional[int] = ..., is_void: bool = ..., again: bool = ..., term: _Optional[int] = ..., state: _Optional[_Union[JobState, _Mapping]] = ...) -> None: ...

class SocketOffer(_message.Message):
    __slots__ = ("port", "key")
    PORT_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    port: int
    key: bytes
    def __init__(self, port: _Optional[int] = ..., key: _Optional[bytes] = ...) -> None: ...

class Neighbours(_message.Message):
    __slots__ = ("workers",)
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, workers: _Optional[_Iterable[int]] = ...) -> None: ...

class Places(_message.Message):
    __slots__ = ("terms", "thin", "vacant", "late")
    TERMS_FIELD_NUMBER: _ClassVar[int]
    THIN_FIELD_NUMBER: _ClassVar[int]
    VACANT_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    terms: _containers.RepeatedScalarFieldContainer[int]
    thin: _containers.RepeatedScalarFieldContainer[int]
    vacant: _containers.RepeatedScalarFieldContainer[int]
    late: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, terms: _Optional[_Iterable[int]] = ..., thin: _Optional[_Iterable[int]] = ..., vacant: _Optional[_Iterable[int]] = ..., late: _Optional[_Iterable[int]] = ...) -> None: ...

class IdleShards(_message.Message):
    __slots__ = ("step", "shards", "thin", "late")
    STEP_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    THIN_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    step: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    thin: _containers.RepeatedScalarFieldContainer[int]
    late: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, step: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ..., thin: _Optional[_Iterable[int]] = ..., late: _Optional[_Iterable[int]] = ...) -> None: ...

class FirstBatch(_message.Message):
    __slots__ = ("input", "tensors", "input_pass", "batch", "summary", "joined_at", "is_positioned", "is_own")
    INPUT_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    INPUT_PASS_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    JOINED_AT_FIELD_NUMBER: _ClassVar[int]
    IS_POSITIONED_FIELD_NUMBER: _ClassVar[int]
    IS_OWN_FIELD_NUMBER: _ClassVar[int]
    input: int
    tensors: _containers.RepeatedCompositeFieldContainer[BatchTensor]
    input_pass: int
    batch: int
    summary: InputSummary
    joined_at: int
    is_positioned: bool
    is_own: bool
    def __init__(self, input: _Optional[int] = ..., tensors: _Optional[_Iterable[_Union[BatchTensor, _Mapping]]] = ..., input_pass: _Optional[int] = ..., batch: _Optional[int] = ..., summary: _Optional[_Union[InputSummary, _Mapping]] = ..., joined_at: _Optional[int] = ..., is_positioned: bool = ..., is_own: bool = ...) -> None: ...

class InputOutline(_message.Message):
    __slots__ = ("key", "size", "hash", "joined_at", "examples")
    KEY_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    JOINED_AT_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    key: int
    size: int
    hash: int
    joined_at: int
    examples: ExampleSketch
    def __init__(self, key: _Optional[int] = ..., size: _Optional[int] = ..., hash: _Optional[int] = ..., joined_at: _Optional[int] = ..., examples: _Optional[_Union[ExampleSketch, _Mapping]] = ...) -> None: ...

class ExampleSketch(_message.Message):
    __slots__ = ("count", "sum", "sequence", "smallest", "positions")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    SMALLEST_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    count: int
    sum: int
    sequence: int
    smallest: _containers.RepeatedScalarFieldContainer[int]
    positions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, count: _Optional[int] = ..., sum: _Optional[int] = ..., sequence: _Optional[int] = ..., smallest: _Optional[_Iterable[int]] = ..., positions: _Optional[_Iterable[int]] = ...) -> None: ...

class PassSummary(_message.Message):
    __slots__ = ("key", "input_pass", "is_own", "length", "examples")
    KEY_FIELD_NUMBER: _ClassVar[int]
    INPUT_PASS_FIELD_NUMBER: _ClassVar[int]
    IS_OWN_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    key: int
    input_pass: int
    is_own: bool
    length: PassLength
    examples: ExampleSketch
    def __init__(self, key: _Optional[int] = ..., input_pass: _Optional[int] = ..., is_own: bool = ..., length: _Optional[_Union[PassLength, _Mapping]] = ..., examples: _Optional[_Union[ExampleSketch, _Mapping]] = ...) -> None: ...

class PassLength(_message.Message):
    __slots__ = ("batches", "examples", "has_ended")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    HAS_ENDED_FIELD_NUMBER: _ClassVar[int]
    batches: int
    examples: int
    has_ended: bool
    def __init__(self, batches: _Optional[int] = ..., examples: _Optional[int] = ..., has_ended: bool = ...) -> None: ...

class InputRecord(_message.Message):
    __slots__ = ("outline", "worker", "outlines_differ", "batches_differ", "batches_agree")
    OUTLINE_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    OUTLINES_DIFFER_FIELD_NUMBER: _ClassVar[int]
    BATCHES_DIFFER_FIELD_NUMBER: _ClassVar[int]
    BATCHES_AGREE_FIELD_NUMBER: _ClassVar[int]
    outline: InputOutline
    worker: int
    outlines_differ: bool
    batches_differ: bool
    batches_agree: bool
    def __init__(self, outline: _Optional[_Union[InputOutline, _Mapping]] = ..., worker: _Optional[int] = ..., outlines_differ: bool = ..., batches_differ: bool = ..., batches_agree: bool = ...) -> None: ...

class InputError(_message.Message):
    __slots__ = ("key", "text", "refused")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    key: int
    text: str
    refused: int
    def __init__(self, key: _Optional[int] = ..., text: _Optional[str] = ..., refused: _Optional[int] = ...) -> None: ...

class LayerMeans(_message.Message):
    __slots__ = ("place", "steps", "layers")
    class Layer(_message.Message):
        __slots__ = ("index", "name", "means", "variance")
        INDEX_FIELD_NUMBER: _ClassVar[int]
        NAME_FIELD_NUMBER: _ClassVar[int]
        MEANS_FIELD_NUMBER: _ClassVar[int]
        VARIANCE_FIELD_NUMBER: _ClassVar[int]
        index: int
        name: str
        means: _containers.RepeatedScalarFieldContainer[float]
        variance: float
        def __init__(self, index: _Optional[int] = ..., name: _Optional[str] = ..., means: _Optional[_Iterable[float]] = ..., variance: _Optional[float] = ...) -> None: ...
    PLACE_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    LAYERS_FIELD_NUMBER: _ClassVar[int]
    place: _containers.RepeatedScalarFieldContainer[int]
    steps: int
    layers: _containers.RepeatedCompositeFieldContainer[LayerMeans.Layer]
    def __init__(self, place: _Optional[_Iterable[int]] = ..., steps: _Optional[int] = ..., layers: _Optional[_Iterable[_Union[LayerMeans.Layer, _Mapping]]] = ...) -> None: ...

class InputSummary(_message.Message):
    __slots__ = ("seeds", "sources", "arguments", "has_cache", "calls_python", "is_per_worker", "owners", "has_turns", "has_threads", "is_endless", "file_bytes")
    SEEDS_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    HAS_CACHE_FIELD_NUMBER: _ClassVar[int]
    CALLS_PYTHON_FIELD_NUMBER: _ClassVar[int]
    IS_PER_WORKER_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    HAS_TURNS_FIELD_NUMBER: _ClassVar[int]
    HAS_THREADS_FIELD_NUMBER: _ClassVar[int]
    IS_ENDLESS_FIELD_NUMBER: _ClassVar[int]
    FILE_BYTES_FIELD_NUMBER: _ClassVar[int]
    seeds: int
    sources: int
    arguments: int
    has_cache: bool
    calls_python: bool
    is_per_worker: bool
    owners: int
    has_turns: bool
    has_threads: bool
    is_endless: bool
    file_bytes: int
    def __init__(self, seeds: _Optional[int] = ..., sources: _Optional[int] = ..., arguments: _Optional[int] = ..., has_cache: bool = ..., calls_python: bool = ..., is_per_worker: bool = ..., owners: _Optional[int] = ..., has_turns: bool = ..., has_threads: bool = ..., is_endless: bool = ..., file_bytes: _Optional[int] = ...) -> None: ...

class BatchTensor(_message.Message):
    __slots__ = ("hash", "is_float", "is_telling", "varies", "checksum", "id_pattern", "repeated_ids")
    HASH_FIELD_NUMBER: _ClassVar[int]
    IS_FLOAT_FIELD_NUMBER: _ClassVar[int]
    IS_TELLING_FIELD_NUMBER: _ClassVar[int]
    VARIES_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    ID_PATTERN_FIELD_NUMBER: _ClassVar[int]
    REPEATED_IDS_FIELD_NUMBER: _ClassVar[int]
    hash: int
    is_float: bool
    is_telling: bool
    varies: bool
    checksum: float
    id_pattern: int
    repeated_ids: int
    def __init__(self, hash: _Optional[int] = ..., is_float: bool = ..., is_telling: bool = ..., varies: bool = ..., checksum: _Optional[float] = ..., id_pattern: _Optional[int] = ..., repeated_ids: _Optional[int] = ...) -> None: ...

class EpochBegun(_message.Message):
    __slots__ = ("fit", "epoch", "step", "latest_fit", "enclosing")
    FIT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIT_FIELD_NUMBER: _ClassVar[int]
    ENCLOSING_FIELD_NUMBER: _ClassVar[int]
    fit: int
    epoch: int
    step: int
    latest_fit: int
    enclosing: _containers.RepeatedCompositeFieldContainer[EpochBegun]
    def __init__(self, fit: _Optional[int] = ..., epoch: _Optional[int] = ..., step: _Optional[int] = ..., latest_fit: _Optional[int] = ..., enclosing: _Optional[_Iterable[_Union[EpochBegun, _Mapping]]] = ...) -> None: ...

class Resume(_message.Message):
    __slots__ = ("step", "missed", "reads", "is_level", "lacks_state")
    STEP_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    IS_LEVEL_FIELD_NUMBER: _ClassVar[int]
    LACKS_STATE_FIELD_NUMBER: _ClassVar[int]
    step: int
    missed: int
    reads: _containers.RepeatedScalarFieldContainer[int]
    is_level: bool
    lacks_state: bool
    def __init__(self, step: _Optional[int] = ..., missed: _Optional[int] = ..., reads: _Optional[_Iterable[int]] = ..., is_level: bool = ..., lacks_state: bool = ...) -> None: ...

class StateManifest(_message.Message):
    __slots__ = ("request", "step", "rounds", "variables", "lineage", "is_void", "keep", "last_sections", "is_overtaken")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    VARIABLES_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    IS_VOID_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    LAST_SECTIONS_FIELD_NUMBER: _ClassVar[int]
    IS_OVERTAKEN_FIELD_NUMBER: _ClassVar[int]
    request: int
    step: int
    rounds: int
    variables: _containers.RepeatedCompositeFieldContainer[VariableSpec]
    lineage: int
    is_void: bool
    keep: bool
    last_sections: _containers.RepeatedScalarFieldContainer[int]
    is_overtaken: bool
    def __init__(self, request: _Optional[int] = ..., step: _Optional[int] = ..., rounds: _Optional[int] = ..., variables: _Optional[_Iterable[_Union[VariableSpec, _Mapping]]] = ..., lineage: _Optional[int] = ..., is_void: bool = ..., keep: bool = ..., last_sections: _Optional[_Iterable[int]] = ..., is_overtaken: bool = ...) -> None: ...

class BeatRequest(_message.Message):
    __slots__ = ("worker", "incarnation", "padding", "lost", "is_over", "wants_worker_slot", "job_seed", "vouch", "is_vouched", "wants_socket", "activity")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PADDING_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    IS_OVER_FIELD_NUMBER: _ClassVar[int]
    WANTS_WORKER_SLOT_FIELD_NUMBER: _ClassVar[int]
    JOB_SEED_FIELD_NUMBER: _ClassVar[int]
    VOUCH_FIELD_NUMBER: _ClassVar[int]
    IS_VOUCHED_FIELD_NUMBER: _ClassVar[int]
    WANTS_SOCKET_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    worker: int
    incarnation: int
    padding: bytes
    lost: _containers.RepeatedScalarFieldContainer[int]
    is_over: bool
    wants_worker_slot: bool
    job_seed: int
    vouch: VouchRequest
    is_vouched: bool
    wants_socket: bool
    activity: Activity
    def __init__(self, worker: _Optional[int] = ..., incarnation: _Optional[int] = ..., padding: _Optional[bytes] = ..., lost: _Optional[_Iterable[int]] = ..., is_over: bool = ..., wants_worker_slot: bool = ..., job_seed: _Optional[int] = ..., vouch: _Optional[_Union[VouchRequest, _Mapping]] = ..., is_vouched: bool = ..., wants_socket: bool = ..., activity: _Optional[_Union[Activity, _Mapping]] = ...) -> None: ...

class Activity(_message.Message):
    __slots__ = ("wait_seconds", "awaited_event", "is_overdue", "busy_seconds", "timeout_seconds", "will_restart", "has_trained", "skip_advances")
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    AWAITED_EVENT_FIELD_NUMBER: _ClassVar[int]
    IS_OVERDUE_FIELD_NUMBER: _ClassVar[int]
    BUSY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WILL_RESTART_FIELD_NUMBER: _ClassVar[int]
    HAS_TRAINED_FIELD_NUMBER: _ClassVar[int]
    SKIP_ADVANCES_FIELD_NUMBER: _ClassVar[int]
    wait_seconds: float
    awaited_event: str
    is_overdue: bool
    busy_seconds: float
    timeout_seconds: float
    will_restart: bool
    has_trained: bool
    skip_advances: int
    def __init__(self, wait_seconds: _Optional[float] = ..., awaited_event: _Optional[str] = ..., is_overdue: bool = ..., busy_seconds: _Optional[float] = ..., timeout_seconds: _Optional[float] = ..., will_restart: bool = ..., has_trained: bool = ..., skip_advances: _Optional[int] = ...) -> None: ...

class VouchRequest(_message.Message):
    __slots__ = ("host", "pid", "addresses", "interval_seconds", "max_seconds")
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MAX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    host: str
    pid: int
    addresses: _containers.RepeatedScalarFieldContainer[str]
    interval_seconds: float
    max_seconds: float
    def __init__(self, host: _Optional[str] = ..., pid: _Optional[int] = ..., addresses: _Optional[_Iterable[str]] = ..., interval_seconds: _Optional[float] = ..., max_seconds: _Optional[float] = ...) -> None: ...

class BeatReply(_message.Message):
    __slots__ = ("next_seconds", "known", "served", "expected", "cluster", "refusal", "delay_seconds", "socket", "mean_delay_seconds", "hang_verdict")
    NEXT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    DELAY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SOCKET_FIELD_NUMBER: _ClassVar[int]
    MEAN_DELAY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    HANG_VERDICT_FIELD_NUMBER: _ClassVar[int]
    next_seconds: float
    known: _containers.RepeatedScalarFieldContainer[int]
    served: _containers.RepeatedCompositeFieldContainer[ServedShard]
    expected: _containers.RepeatedCompositeFieldContainer[ServedShard]
    cluster: Cluster
    refusal: str
    delay_seconds: float
    socket: SocketOffer
    mean_delay_seconds: float
    hang_verdict: HangVerdict
    def __init__(self, next_seconds: _Optional[float] = ..., known: _Optional[_Iterable[int]] = ..., served: _Optional[_Iterable[_Union[ServedShard, _Mapping]]] = ..., expected: _Optional[_Iterable[_Union[ServedShard, _Mapping]]] = ..., cluster: _Optional[_Union[Cluster, _Mapping]] = ..., refusal: _Optional[str] = ..., delay_seconds: _Optional[float] = ..., socket: _Optional[_Union[SocketOffer, _Mapping]] = ..., mean_delay_seconds: _Optional[float] = ..., hang_verdict: _Optional[_Union[HangVerdict, str]] = ...) -> None: ...

class Cluster(_message.Message):
    __slots__ = ("workers", "ps", "num_workers", "worker_slot", "is_over", "elastic", "has_begun")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    PS_FIELD_NUMBER: _ClassVar[int]
    NUM_WORKERS_FIELD_NUMBER: _ClassVar[int]
    WORKER_SLOT_FIELD_NUMBER: _ClassVar[int]
    IS_OVER_FIELD_NUMBER: _ClassVar[int]
    ELASTIC_FIELD_NUMBER: _ClassVar[int]
    HAS_BEGUN_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedScalarFieldContainer[str]
    ps: _containers.RepeatedScalarFieldContainer[str]
    num_workers: int
    worker_slot: int
    is_over: bool
    elastic: bool
    has_begun: bool
    def __init__(self, workers: _Optional[_Iterable[str]] = ..., ps: _Optional[_Iterable[str]] = ..., num_workers: _Optional[int] = ..., worker_slot: _Optional[int] = ..., is_over: bool = ..., elastic: bool = ..., has_begun: bool = ...) -> None: ...

class ServedShard(_message.Message):
    __slots__ = ("shard", "term")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ...) -> None: ...

class Segment(_message.Message):
    __slots__ = ("id", "pid", "fd", "size", "token")
    ID_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    FD_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    id: int
    pid: int
    fd: int
    size: int
    token: bytes
    def __init__(self, id: _Optional[int] = ..., pid: _Optional[int] = ..., fd: _Optional[int] = ..., size: _Optional[int] = ..., token: _Optional[bytes] = ...) -> None: ...

class SegmentAnswer(_message.Message):
    __slots__ = ("id", "error")
    ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    id: int
    error: str
    def __init__(self, id: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class Location(_message.Message):
    __slots__ = ("segment", "offset")
    SEGMENT_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    segment: int
    offset: int
    def __init__(self, segment: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class Contribution(_message.Message):
    __slots__ = ("step", "all_reduce", "slice", "num_slices", "dtype", "elements", "layout", "location", "row_elements", "priority", "elapsed_seconds", "withheld", "memory", "others", "offset", "buffer_bytes", "lineage", "worker_shares", "weight", "plan", "on_absence", "unscaled_elements")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ALL_REDUCE_FIELD_NUMBER: _ClassVar[int]
    SLICE_FIELD_NUMBER: _ClassVar[int]
    NUM_SLICES_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    ROW_ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WITHHELD_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    BUFFER_BYTES_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    WORKER_SHARES_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    ON_ABSENCE_FIELD_NUMBER: _ClassVar[int]
    UNSCALED_ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    step: int
    all_reduce: int
    slice: int
    num_slices: int
    dtype: DataType
    elements: int
    layout: int
    location: Location
    row_elements: int
    priority: int
    elapsed_seconds: float
    withheld: bool
    memory: Segment
    others: _containers.RepeatedScalarFieldContainer[int]
    offset: int
    buffer_bytes: int
    lineage: int
    worker_shares: _containers.RepeatedScalarFieldContainer[int]
    weight: float
    plan: CutoffPlan
    on_absence: Absence
    unscaled_elements: int
    def __init__(self, step: _Optional[int] = ..., all_reduce: _Optional[int] = ..., slice: _Optional[int] = ..., num_slices: _Optional[int] = ..., dtype: _Optional[_Union[DataType, str]] = ..., elements: _Optional[int] = ..., layout: _Optional[int] = ..., location: _Optional[_Union[Location, _Mapping]] = ..., row_elements: _Optional[int] = ..., priority: _Optional[int] = ..., elapsed_seconds: _Optional[float] = ..., withheld: bool = ..., memory: _Optional[_Union[Segment, _Mapping]] = ..., others: _Optional[_Iterable[int]] = ..., offset: _Optional[int] = ..., buffer_bytes: _Optional[int] = ..., lineage: _Optional[int] = ..., worker_shares: _Optional[_Iterable[int]] = ..., weight: _Optional[float] = ..., plan: _Optional[_Union[CutoffPlan, _Mapping]] = ..., on_absence: _Optional[_Union[Absence, str]] = ..., unscaled_elements: _Optional[int] = ...) -> None: ...

class LocalSum(_message.Message):
    __slots__ = ("step", "all_reduce", "slice", "others")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ALL_REDUCE_FIELD_NUMBER: _ClassVar[int]
    SLICE_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    step: int
    all_reduce: int
    slice: int
    others: _containers.RepeatedCompositeFieldContainer[LocalValues]
    def __init__(self, step: _Optional[int] = ..., all_reduce: _Optional[int] = ..., slice: _Optional[int] = ..., others: _Optional[_Iterable[_Union[LocalValues, _Mapping]]] = ...) -> None: ...

class LocalValues(_message.Message):
    __slots__ = ("worker", "memory", "offset")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    worker: int
    memory: Segment
    offset: int
    def __init__(self, worker: _Optional[int] = ..., memory: _Optional[_Union[Segment, _Mapping]] = ..., offset: _Optional[int] = ...) -> None: ...

class LocalResult(_message.Message):
    __slots__ = ("step", "all_reduce", "slice", "failed", "wanted")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ALL_REDUCE_FIELD_NUMBER: _ClassVar[int]
    SLICE_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    step: int
    all_reduce: int
    slice: int
    failed: bool
    wanted: bool
    def __init__(self, step: _Optional[int] = ..., all_reduce: _Optional[int] = ..., slice: _Optional[int] = ..., failed: bool = ..., wanted: bool = ...) -> None: ...

class Compiling(_message.Message):
    __slots__ = ("step", "max_wait_seconds")
    STEP_FIELD_NUMBER: _ClassVar[int]
    MAX_WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    step: int
    max_wait_seconds: float
    def __init__(self, step: _Optional[int] = ..., max_wait_seconds: _Optional[float] = ...) -> None: ...

class LateContribution(_message.Message):
    __slots__ = ("step", "elapsed_seconds")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    step: int
    elapsed_seconds: float
    def __init__(self, step: _Optional[int] = ..., elapsed_seconds: _Optional[float] = ...) -> None: ...

class CutoffPlan(_message.Message):
    __slots__ = ("count", "limit_seconds")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    LIMIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    count: int
    limit_seconds: float
    def __init__(self, count: _Optional[int] = ..., limit_seconds: _Optional[float] = ...) -> None: ...

class StepFinished(_message.Message):
    __slots__ = ("step", "all_reduces", "outcome", "nonfinite", "reads", "rates", "pieces", "step_seconds", "input_seconds", "lineage", "wait_seconds", "elapsed_seconds", "is_first", "extra_slices", "used_fraction", "has_compiled", "load", "input")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ALL_REDUCES_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    RATES_FIELD_NUMBER: _ClassVar[int]
    PIECES_FIELD_NUMBER: _ClassVar[int]
    STEP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    INPUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    IS_FIRST_FIELD_NUMBER: _ClassVar[int]
    EXTRA_SLICES_FIELD_NUMBER: _ClassVar[int]
    USED_FRACTION_FIELD_NUMBER: _ClassVar[int]
    HAS_COMPILED_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    INPUT_FIELD_NUMBER: _ClassVar[int]
    step: int
    all_reduces: int
    outcome: Outcome
    nonfinite: int
    reads: _containers.RepeatedScalarFieldContainer[int]
    rates: int
    pieces: int
    step_seconds: float
    input_seconds: float
    lineage: int
    wait_seconds: float
    elapsed_seconds: float
    is_first: bool
    extra_slices: int
    used_fraction: float
    has_compiled: bool
    load: ShareLoad
    input: StepInput
    def __init__(self, step: _Optional[int] = ..., all_reduces: _Optional[int] = ..., outcome: _Optional[_Union[Outcome, str]] = ..., nonfinite: _Optional[int] = ..., reads: _Optional[_Iterable[int]] = ..., rates: _Optional[int] = ..., pieces: _Optional[int] = ..., step_seconds: _Optional[float] = ..., input_seconds: _Optional[float] = ..., lineage: _Optional[int] = ..., wait_seconds: _Optional[float] = ..., elapsed_seconds: _Optional[float] = ..., is_first: bool = ..., extra_slices: _Optional[int] = ..., used_fraction: _Optional[float] = ..., has_compiled: bool = ..., load: _Optional[_Union[ShareLoad, _Mapping]] = ..., input: _Optional[_Union[StepInput, _Mapping]] = ...) -> None: ...

class CollectiveKey(_message.Message):
    __slots__ = ("name", "index")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    name: str
    index: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[str] = ..., index: _Optional[_Iterable[int]] = ...) -> None: ...

class WaitRule(_message.Message):
    __slots__ = ("wait_for", "among", "patience_seconds", "yields", "is_ordered")
    WAIT_FOR_FIELD_NUMBER: _ClassVar[int]
    AMONG_FIELD_NUMBER: _ClassVar[int]
    PATIENCE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    YIELDS_FIELD_NUMBER: _ClassVar[int]
    IS_ORDERED_FIELD_NUMBER: _ClassVar[int]
    wait_for: WaitFor
    among: _containers.RepeatedScalarFieldContainer[int]
    patience_seconds: float
    yields: int
    is_ordered: bool
    def __init__(self, wait_for: _Optional[_Union[WaitFor, str]] = ..., among: _Optional[_Iterable[int]] = ..., patience_seconds: _Optional[float] = ..., yields: _Optional[int] = ..., is_ordered: bool = ...) -> None: ...

class Chunk(_message.Message):
    __slots__ = ("offset", "total_bytes")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    offset: int
    total_bytes: int
    def __init__(self, offset: _Optional[int] = ..., total_bytes: _Optional[int] = ...) -> None: ...

class CollectivePart(_message.Message):
    __slots__ = ("key", "step", "rule", "has_data", "gathers", "sums", "maxima", "layout", "pinned", "is_replayable", "chunk")
    KEY_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    HAS_DATA_FIELD_NUMBER: _ClassVar[int]
    GATHERS_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    MAXIMA_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    IS_REPLAYABLE_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    key: CollectiveKey
    step: int
    rule: WaitRule
    has_data: bool
    gathers: bool
    sums: int
    maxima: int
    layout: int
    pinned: int
    is_replayable: bool
    chunk: Chunk
    def __init__(self, key: _Optional[_Union[CollectiveKey, _Mapping]] = ..., step: _Optional[int] = ..., rule: _Optional[_Union[WaitRule, _Mapping]] = ..., has_data: bool = ..., gathers: bool = ..., sums: _Optional[int] = ..., maxima: _Optional[int] = ..., layout: _Optional[int] = ..., pinned: _Optional[int] = ..., is_replayable: bool = ..., chunk: _Optional[_Union[Chunk, _Mapping]] = ...) -> None: ...

class StopRequest(_message.Message):
    __slots__ = ("fit", "step", "waits", "error", "checkpoint", "last_collective")
    FIT_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    LAST_COLLECTIVE_FIELD_NUMBER: _ClassVar[int]
    fit: int
    step: int
    waits: bool
    error: RaisedError
    checkpoint: bool
    last_collective: CollectiveKey
    def __init__(self, fit: _Optional[int] = ..., step: _Optional[int] = ..., waits: bool = ..., error: _Optional[_Union[RaisedError, _Mapping]] = ..., checkpoint: bool = ..., last_collective: _Optional[_Union[CollectiveKey, _Mapping]] = ...) -> None: ...

class TerminationGrace(_message.Message):
    __slots__ = ("seconds",)
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    seconds: float
    def __init__(self, seconds: _Optional[float] = ...) -> None: ...

class RaisedError(_message.Message):
    __slots__ = ("classes", "text")
    CLASSES_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    classes: _containers.RepeatedScalarFieldContainer[str]
    text: str
    def __init__(self, classes: _Optional[_Iterable[str]] = ..., text: _Optional[str] = ...) -> None: ...

class AbortRequest(_message.Message):
    __slots__ = ("worker", "incarnation", "error")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    worker: int
    incarnation: int
    error: RaisedError
    def __init__(self, worker: _Optional[int] = ..., incarnation: _Optional[int] = ..., error: _Optional[_Union[RaisedError, _Mapping]] = ...) -> None: ...

class AbortReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EnterPass(_message.Message):
    __slots__ = ("input_pass", "end", "is_common", "counts_as_zeros")
    INPUT_PASS_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    IS_COMMON_FIELD_NUMBER: _ClassVar[int]
    COUNTS_AS_ZEROS_FIELD_NUMBER: _ClassVar[int]
    input_pass: int
    end: int
    is_common: bool
    counts_as_zeros: bool
    def __init__(self, input_pass: _Optional[int] = ..., end: _Optional[int] = ..., is_common: bool = ..., counts_as_zeros: bool = ...) -> None: ...

class VariableSpec(_message.Message):
    __slots__ = ("name", "dtype", "shape")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    name: str
    dtype: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[str] = ..., dtype: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ...) -> None: ...

class Manifest(_message.Message):
    __slots__ = ("step", "variables", "hashes", "may_scatter", "is_outdated", "skips_late_workers")
    STEP_FIELD_NUMBER: _ClassVar[int]
    VARIABLES_FIELD_NUMBER: _ClassVar[int]
    HASHES_FIELD_NUMBER: _ClassVar[int]
    MAY_SCATTER_FIELD_NUMBER: _ClassVar[int]
    IS_OUTDATED_FIELD_NUMBER: _ClassVar[int]
    SKIPS_LATE_WORKERS_FIELD_NUMBER: _ClassVar[int]
    step: int
    variables: _containers.RepeatedCompositeFieldContainer[VariableSpec]
    hashes: _containers.RepeatedScalarFieldContainer[int]
    may_scatter: bool
    is_outdated: bool
    skips_late_workers: bool
    def __init__(self, step: _Optional[int] = ..., variables: _Optional[_Iterable[_Union[VariableSpec, _Mapping]]] = ..., hashes: _Optional[_Iterable[int]] = ..., may_scatter: bool = ..., is_outdated: bool = ..., skips_late_workers: bool = ...) -> None: ...

class ScatteredChunk(_message.Message):
    __slots__ = ("step", "variable", "offset")
    STEP_FIELD_NUMBER: _ClassVar[int]
    VARIABLE_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    step: int
    variable: int
    offset: int
    def __init__(self, step: _Optional[int] = ..., variable: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class ManifestVerdict(_message.Message):
    __slots__ = ("step", "error", "names", "differing", "source", "scatters")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    DIFFERING_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SCATTERS_FIELD_NUMBER: _ClassVar[int]
    step: int
    error: str
    names: _containers.RepeatedScalarFieldContainer[str]
    differing: _containers.RepeatedScalarFieldContainer[int]
    source: int
    scatters: bool
    def __init__(self, step: _Optional[int] = ..., error: _Optional[str] = ..., names: _Optional[_Iterable[str]] = ..., differing: _Optional[_Iterable[int]] = ..., source: _Optional[int] = ..., scatters: bool = ...) -> None: ...

class StateRequest(_message.Message):
    __slots__ = ("step", "source", "level_will_do", "may_keep", "needs_step", "fit")
    STEP_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    LEVEL_WILL_DO_FIELD_NUMBER: _ClassVar[int]
    MAY_KEEP_FIELD_NUMBER: _ClassVar[int]
    NEEDS_STEP_FIELD_NUMBER: _ClassVar[int]
    FIT_FIELD_NUMBER: _ClassVar[int]
    step: int
    source: int
    level_will_do: bool
    may_keep: bool
    needs_step: bool
    fit: int
    def __init__(self, step: _Optional[int] = ..., source: _Optional[int] = ..., level_will_do: bool = ..., may_keep: bool = ..., needs_step: bool = ..., fit: _Optional[int] = ...) -> None: ...

class GiveState(_message.Message):
    __slots__ = ("request",)
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    request: int
    def __init__(self, request: _Optional[int] = ...) -> None: ...

class StateChunk(_message.Message):
    __slots__ = ("request", "step", "variable", "num_variables", "offset", "total")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    VARIABLE_FIELD_NUMBER: _ClassVar[int]
    NUM_VARIABLES_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    request: int
    step: int
    variable: int
    num_variables: int
    offset: int
    total: int
    def __init__(self, request: _Optional[int] = ..., step: _Optional[int] = ..., variable: _Optional[int] = ..., num_variables: _Optional[int] = ..., offset: _Optional[int] = ..., total: _Optional[int] = ...) -> None: ...

class CenterOpen(_message.Message):
    __slots__ = ("variables", "layout", "num_slices", "fit", "revision", "joins", "nbytes")
    VARIABLES_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    NUM_SLICES_FIELD_NUMBER: _ClassVar[int]
    FIT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    JOINS_FIELD_NUMBER: _ClassVar[int]
    NBYTES_FIELD_NUMBER: _ClassVar[int]
    variables: _containers.RepeatedCompositeFieldContainer[VariableSpec]
    layout: int
    num_slices: int
    fit: int
    revision: int
    joins: bool
    nbytes: int
    def __init__(self, variables: _Optional[_Iterable[_Union[VariableSpec, _Mapping]]] = ..., layout: _Optional[int] = ..., num_slices: _Optional[int] = ..., fit: _Optional[int] = ..., revision: _Optional[int] = ..., joins: bool = ..., nbytes: _Optional[int] = ...) -> None: ...

class CenterState(_message.Message):
    __slots__ = ("error", "give", "there", "fit", "revision")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    GIVE_FIELD_NUMBER: _ClassVar[int]
    THERE_FIELD_NUMBER: _ClassVar[int]
    FIT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    error: str
    give: bool
    there: bool
    fit: int
    revision: int
    def __init__(self, error: _Optional[str] = ..., give: bool = ..., there: bool = ..., fit: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class CenterRequest(_message.Message):
    __slots__ = ("action", "slice", "serial", "version", "dtype", "elements", "layout", "location", "worker", "job_seed", "fit", "revision")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    SLICE_FIELD_NUMBER: _ClassVar[int]
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    JOB_SEED_FIELD_NUMBER: _ClassVar[int]
    FIT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    action: CenterAction
    slice: int
    serial: int
    version: int
    dtype: DataType
    elements: int
    layout: int
    location: Location
    worker: int
    job_seed: int
    fit: int
    revision: int
    def __init__(self, action: _Optional[_Union[CenterAction, str]] = ..., slice: _Optional[int] = ..., serial: _Optional[int] = ..., version: _Optional[int] = ..., dtype: _Optional[_Union[DataType, str]] = ..., elements: _Optional[int] = ..., layout: _Optional[int] = ..., location: _Optional[_Union[Location, _Mapping]] = ..., worker: _Optional[int] = ..., job_seed: _Optional[int] = ..., fit: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class CenterValue(_message.Message):
    __slots__ = ("slice", "serial", "version", "staleness", "verdict")
    SLICE_FIELD_NUMBER: _ClassVar[int]
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    STALENESS_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    slice: int
    serial: int
    version: int
    staleness: int
    verdict: CenterVerdict
    def __init__(self, slice: _Optional[int] = ..., serial: _Optional[int] = ..., version: _Optional[int] = ..., staleness: _Optional[int] = ..., verdict: _Optional[_Union[CenterVerdict, str]] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("step", "all_reduce", "slice", "num_slices", "contributors", "location", "bytes", "row_elements", "dtype", "elements", "layout", "priority", "sum_seconds", "memory", "aggregator", "lineage", "incarnations", "examples", "absence")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ALL_REDUCE_FIELD_NUMBER: _ClassVar[int]
    SLICE_FIELD_NUMBER: _ClassVar[int]
    NUM_SLICES_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTORS_FIELD_NUMBER: _ClassVar[int]
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    ROW_ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    SUM_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    AGGREGATOR_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    INCARNATIONS_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    ABSENCE_FIELD_NUMBER: _ClassVar[int]
    step: int
    all_reduce: int
    slice: int
    num_slices: int
    contributors: _containers.RepeatedScalarFieldContainer[int]
    location: Location
    bytes: int
    row_elements: int
    dtype: DataType
    elements: int
    layout: int
    priority: int
    sum_seconds: float
    memory: Segment
    aggregator: int
    lineage: int
    incarnations: int
    examples: ExampleCount
    absence: Absence
    def __init__(self, step: _Optional[int] = ..., all_reduce: _Optional[int] = ..., slice: _Optional[int] = ..., num_slices: _Optional[int] = ..., contributors: _Optional[_Iterable[int]] = ..., location: _Optional[_Union[Location, _Mapping]] = ..., bytes: _Optional[int] = ..., row_elements: _Optional[int] = ..., dtype: _Optional[_Union[DataType, str]] = ..., elements: _Optional[int] = ..., layout: _Optional[int] = ..., priority: _Optional[int] = ..., sum_seconds: _Optional[float] = ..., memory: _Optional[_Union[Segment, _Mapping]] = ..., aggregator: _Optional[int] = ..., lineage: _Optional[int] = ..., incarnations: _Optional[int] = ..., examples: _Optional[_Union[ExampleCount, _Mapping]] = ..., absence: _Optional[_Union[Absence, str]] = ...) -> None: ...

class Ack(_message.Message):
    __slots__ = ("bytes", "state_bytes")
    BYTES_FIELD_NUMBER: _ClassVar[int]
    STATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    bytes: int
    state_bytes: int
    def __init__(self, bytes: _Optional[int] = ..., state_bytes: _Optional[int] = ...) -> None: ...

class StepOver(_message.Message):
    __slots__ = ("step", "all_reduces", "sent")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ALL_REDUCES_FIELD_NUMBER: _ClassVar[int]
    SENT_FIELD_NUMBER: _ClassVar[int]
    step: int
    all_reduces: int
    sent: bool
    def __init__(self, step: _Optional[int] = ..., all_reduces: _Optional[int] = ..., sent: bool = ...) -> None: ...

class CollectiveResult(_message.Message):
    __slots__ = ("key", "step", "workers", "skipped", "numbers", "layout", "sources", "value_bytes", "is_replayable", "chunk")
    KEY_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    NUMBERS_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_REPLAYABLE_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    key: CollectiveKey
    step: int
    workers: _containers.RepeatedScalarFieldContainer[int]
    skipped: _containers.RepeatedScalarFieldContainer[int]
    numbers: int
    layout: int
    sources: _containers.RepeatedScalarFieldContainer[int]
    value_bytes: _containers.RepeatedScalarFieldContainer[int]
    is_replayable: bool
    chunk: Chunk
    def __init__(self, key: _Optional[_Union[CollectiveKey, _Mapping]] = ..., step: _Optional[int] = ..., workers: _Optional[_Iterable[int]] = ..., skipped: _Optional[_Iterable[int]] = ..., numbers: _Optional[int] = ..., layout: _Optional[int] = ..., sources: _Optional[_Iterable[int]] = ..., value_bytes: _Optional[_Iterable[int]] = ..., is_replayable: bool = ..., chunk: _Optional[_Union[Chunk, _Mapping]] = ...) -> None: ...

class FitLabel(_message.Message):
    __slots__ = ("fit", "label")
    FIT_FIELD_NUMBER: _ClassVar[int]
    LABEL_FIELD_NUMBER: _ClassVar[int]
    fit: int
    label: int
    def __init__(self, fit: _Optional[int] = ..., label: _Optional[int] = ...) -> None: ...

class FitCompleted(_message.Message):
    __slots__ = ("fit", "step")
    FIT_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    fit: int
    step: int
    def __init__(self, fit: _Optional[int] = ..., step: _Optional[int] = ...) -> None: ...

class FitResultRequest(_message.Message):
    __slots__ = ("fit", "offset", "source", "receiver", "topic", "number", "joined_at")
    FIT_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    RECEIVER_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    JOINED_AT_FIELD_NUMBER: _ClassVar[int]
    fit: int
    offset: int
    source: int
    receiver: int
    topic: str
    number: int
    joined_at: int
    def __init__(self, fit: _Optional[int] = ..., offset: _Optional[int] = ..., source: _Optional[int] = ..., receiver: _Optional[int] = ..., topic: _Optional[str] = ..., number: _Optional[int] = ..., joined_at: _Optional[int] = ...) -> None: ...

class FitResultChunk(_message.Message):
    __slots__ = ("request", "total", "is_pending")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    IS_PENDING_FIELD_NUMBER: _ClassVar[int]
    request: FitResultRequest
    total: int
    is_pending: bool
    def __init__(self, request: _Optional[_Union[FitResultRequest, _Mapping]] = ..., total: _Optional[int] = ..., is_pending: bool = ...) -> None: ...

class StepDecision(_message.Message):
    __slots__ = ("kind", "about", "step", "worker", "error", "is_pending", "fault")
    KIND_FIELD_NUMBER: _ClassVar[int]
    ABOUT_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    IS_PENDING_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    kind: Change
    about: int
    step: int
    worker: int
    error: RaisedError
    is_pending: bool
    fault: Fault
    def __init__(self, kind: _Optional[_Union[Change, str]] = ..., about: _Optional[int] = ..., step: _Optional[int] = ..., worker: _Optional[int] = ..., error: _Optional[_Union[RaisedError, _Mapping]] = ..., is_pending: bool = ..., fault: _Optional[_Union[Fault, str]] = ...) -> None: ...

class HistoryGone(_message.Message):
    __slots__ = ("step",)
    STEP_FIELD_NUMBER: _ClassVar[int]
    step: int
    def __init__(self, step: _Optional[int] = ...) -> None: ...

class AllGone(_message.Message):
    __slots__ = ("finished",)
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    finished: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, finished: _Optional[_Iterable[int]] = ...) -> None: ...

class Notice(_message.Message):
    __slots__ = ("text", "is_for_any_worker")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    IS_FOR_ANY_WORKER_FIELD_NUMBER: _ClassVar[int]
    text: str
    is_for_any_worker: bool
    def __init__(self, text: _Optional[str] = ..., is_for_any_worker: bool = ...) -> None: ...

class Goodbye(_message.Message):
    __slots__ = ("reason", "step", "ends_script", "exited_fit", "fault")
    REASON_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    ENDS_SCRIPT_FIELD_NUMBER: _ClassVar[int]
    EXITED_FIT_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    reason: Leave
    step: int
    ends_script: bool
    exited_fit: int
    fault: Fault
    def __init__(self, reason: _Optional[_Union[Leave, str]] = ..., step: _Optional[int] = ..., ends_script: bool = ..., exited_fit: _Optional[int] = ..., fault: _Optional[_Union[Fault, str]] = ...) -> None: ...

class ReportRequest(_message.Message):
    __slots__ = ("with_updates",)
    WITH_UPDATES_FIELD_NUMBER: _ClassVar[int]
    with_updates: bool
    def __init__(self, with_updates: bool = ...) -> None: ...

class UpdateSample(_message.Message):
    __slots__ = ("compute_seconds", "other_seconds", "communication_seconds", "input_seconds")
    COMPUTE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    OTHER_SECONDS_FIELD_NUMBER: _ClassVar[int]
    COMMUNICATION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    INPUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    compute_seconds: _containers.RepeatedScalarFieldContainer[float]
    other_seconds: _containers.RepeatedScalarFieldContainer[float]
    communication_seconds: float
    input_seconds: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, compute_seconds: _Optional[_Iterable[float]] = ..., other_seconds: _Optional[_Iterable[float]] = ..., communication_seconds: _Optional[float] = ..., input_seconds: _Optional[_Iterable[float]] = ...) -> None: ...

class WorkerReport(_message.Message):
    __slots__ = ("worker", "contributed", "late", "partly_used", "replayed", "missed", "mean_delay_seconds", "delays", "nonfinite", "step_seconds", "input_seconds", "busy_seconds", "uncounted", "mixed", "staleness_sum", "staleness_max", "too_stale")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTED_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    PARTLY_USED_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    MEAN_DELAY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    DELAYS_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_FIELD_NUMBER: _ClassVar[int]
    STEP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    INPUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    BUSY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    MIXED_FIELD_NUMBER: _ClassVar[int]
    STALENESS_SUM_FIELD_NUMBER: _ClassVar[int]
    STALENESS_MAX_FIELD_NUMBER: _ClassVar[int]
    TOO_STALE_FIELD_NUMBER: _ClassVar[int]
    worker: int
    contributed: int
    late: int
    partly_used: int
    replayed: int
    missed: int
    mean_delay_seconds: float
    delays: int
    nonfinite: int
    step_seconds: float
    input_seconds: float
    busy_seconds: float
    uncounted: int
    mixed: int
    staleness_sum: int
    staleness_max: int
    too_stale: int
    def __init__(self, worker: _Optional[int] = ..., contributed: _Optional[int] = ..., late: _Optional[int] = ..., partly_used: _Optional[int] = ..., replayed: _Optional[int] = ..., missed: _Optional[int] = ..., mean_delay_seconds: _Optional[float] = ..., delays: _Optional[int] = ..., nonfinite: _Optional[int] = ..., step_seconds: _Optional[float] = ..., input_seconds: _Optional[float] = ..., busy_seconds: _Optional[float] = ..., uncounted: _Optional[int] = ..., mixed: _Optional[int] = ..., staleness_sum: _Optional[int] = ..., staleness_max: _Optional[int] = ..., too_stale: _Optional[int] = ...) -> None: ...

class CutoffReport(_message.Message):
    __slots__ = ("policy", "rounds", "mean_count", "least", "most", "closed_seconds", "expected_seconds", "reason", "failure")
    POLICY_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    MEAN_COUNT_FIELD_NUMBER: _ClassVar[int]
    LEAST_FIELD_NUMBER: _ClassVar[int]
    MOST_FIELD_NUMBER: _ClassVar[int]
    CLOSED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    policy: str
    rounds: int
    mean_count: float
    least: int
    most: int
    closed_seconds: float
    expected_seconds: float
    reason: str
    failure: str
    def __init__(self, policy: _Optional[str] = ..., rounds: _Optional[int] = ..., mean_count: _Optional[float] = ..., least: _Optional[int] = ..., most: _Optional[int] = ..., closed_seconds: _Optional[float] = ..., expected_seconds: _Optional[float] = ..., reason: _Optional[str] = ..., failure: _Optional[str] = ...) -> None: ...

class ReportReply(_message.Message):
    __slots__ = ("rounds", "workers", "inherited_rounds", "refused", "cutoff", "center_bytes", "timing", "recent_updates", "sampled_workers", "worker_shares", "traits", "examples")
    class RefusedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    INHERITED_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    CUTOFF_FIELD_NUMBER: _ClassVar[int]
    CENTER_BYTES_FIELD_NUMBER: _ClassVar[int]
    TIMING_FIELD_NUMBER: _ClassVar[int]
    RECENT_UPDATES_FIELD_NUMBER: _ClassVar[int]
    SAMPLED_WORKERS_FIELD_NUMBER: _ClassVar[int]
    WORKER_SHARES_FIELD_NUMBER: _ClassVar[int]
    TRAITS_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    rounds: int
    workers: _containers.RepeatedCompositeFieldContainer[WorkerReport]
    inherited_rounds: int
    refused: _containers.ScalarMap[str, int]
    cutoff: CutoffReport
    center_bytes: int
    timing: TimingReport
    recent_updates: _containers.RepeatedCompositeFieldContainer[UpdateSample]
    sampled_workers: _containers.RepeatedScalarFieldContainer[int]
    worker_shares: _containers.RepeatedScalarFieldContainer[int]
    traits: _containers.RepeatedScalarFieldContainer[str]
    examples: _containers.RepeatedCompositeFieldContainer[ExampleCount]
    def __init__(self, rounds: _Optional[int] = ..., workers: _Optional[_Iterable[_Union[WorkerReport, _Mapping]]] = ..., inherited_rounds: _Optional[int] = ..., refused: _Optional[_Mapping[str, int]] = ..., cutoff: _Optional[_Union[CutoffReport, _Mapping]] = ..., center_bytes: _Optional[int] = ..., timing: _Optional[_Union[TimingReport, _Mapping]] = ..., recent_updates: _Optional[_Iterable[_Union[UpdateSample, _Mapping]]] = ..., sampled_workers: _Optional[_Iterable[int]] = ..., worker_shares: _Optional[_Iterable[int]] = ..., traits: _Optional[_Iterable[str]] = ..., examples: _Optional[_Iterable[_Union[ExampleCount, _Mapping]]] = ...) -> None: ...

class TimingReport(_message.Message):
    __slots__ = ("update_seconds", "compute_seconds", "communication_seconds")
    UPDATE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    COMMUNICATION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    update_seconds: float
    compute_seconds: float
    communication_seconds: float
    def __init__(self, update_seconds: _Optional[float] = ..., compute_seconds: _Optional[float] = ..., communication_seconds: _Optional[float] = ...) -> None: ...

class CommitRequest(_message.Message):
    __slots__ = ("step", "lineage")
    STEP_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    step: int
    lineage: int
    def __init__(self, step: _Optional[int] = ..., lineage: _Optional[int] = ...) -> None: ...

class CommitReply(_message.Message):
    __slots__ = ("step", "is_committed")
    STEP_FIELD_NUMBER: _ClassVar[int]
    IS_COMMITTED_FIELD_NUMBER: _ClassVar[int]
    step: int
    is_committed: bool
    def __init__(self, step: _Optional[int] = ..., is_committed: bool = ...) -> None: ...

class StateId(_message.Message):
    __slots__ = ("term", "number", "job_seed")
    TERM_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    JOB_SEED_FIELD_NUMBER: _ClassVar[int]
    term: int
    number: int
    job_seed: int
    def __init__(self, term: _Optional[int] = ..., number: _Optional[int] = ..., job_seed: _Optional[int] = ...) -> None: ...
