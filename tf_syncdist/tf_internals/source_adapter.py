"""The private names that `versions.py` checks by searching the libraries' source."""

from tf_syncdist.tf_internals.input_adapter import DATA_ADAPTERS, DATASET_OPS
from tf_syncdist.tf_internals.layer_adapter import (
    BUILD,
    LOGITS,
    MASK,
    METRIC_ARGUMENTS,
    METRIC_FUNCTION,
    METRICS_OR_LOGS,
    NN_MODULE,
    STEP_FUNCTION,
)
from tf_syncdist.tf_internals.optimizer_adapter import CLIP
from tf_syncdist.tf_internals.saving_adapter import CALLBACK_MODEL, CHECKPOINT_COUNTERS, IS_SWAPPED

# Private names that are used elsewhere in `tf_internals`, by the module whose code must mention
# them. Without this check, a renamed attribute, method or variable would go unnoticed.
_DISTRIBUTE, _TRAINERS = "tensorflow.python.distribute", "keras.src.trainers"
MENTIONED = {
    # Attributes of models and of their iterators; see `epoch_iterators.py`.
    "keras.src.backend.tensorflow.trainer": f"""_initial_epoch _use_cached_eval_dataset
        _eval_epoch_iterator _distributed_dataset {BUILD} {METRICS_OR_LOGS} {STEP_FUNCTION}""",
    f"{_TRAINERS}.epoch_iterator": "_num_batches _interrupted_warning",
    f"{DATA_ADAPTERS}.py_dataset_adapter": "_finite_generator _standardize_batch",
    f"{_TRAINERS}.compile_utils": "_user_loss _user_metrics _user_weighted_metrics",
    "keras.src.ops.function": "_nodes_by_depth",
    "keras.src.callbacks.callback": CALLBACK_MODEL,
    "keras.src.callbacks.model_checkpoint": " ".join(CHECKPOINT_COUNTERS),
    "keras.src.callbacks.swap_ema_weights": IS_SWAPPED,
    "keras.src.metrics.reduction_metrics": f"{METRIC_FUNCTION} {METRIC_ARGUMENTS}",
    "keras.src.backend.common.masking": MASK,
    NN_MODULE: LOGITS,
    # Names by which variables are recognized; see `variables.py`.
    "keras.src.random.seed_generator": "seed_generator_state",
    "keras.src.optimizers.base_optimizer": f"""gradient_accumulator learning_rate iteration
        overwrite_with_gradient {CLIP}""",
    "keras.src.optimizers.loss_scale_optimizer": "dynamic_scale",
    "keras.src.layers.rnn.rnn": "rnn_state",
    "keras.src.layers.normalization.batch_normalization": "moving_mean moving_variance",
    "tensorflow.python.ops.stateful_random_ops": "StateVar",
    "tensorflow.python.ops.custom_gradient": "tape_grad_fn grad_fn",
    # Methods that `replicas.py` and `number_variables.py` override or call.
    f"{_DISTRIBUTE}.distribute_lib": """_use_merge_call _call_for_each_replica _create_variable
        _update _batch_reduce_to _distribute_datasets_from_function _merge_call
        _experimental_distribute_dataset _experimental_distribute_values_from_function
        _replica_id_in_sync_group""",
    f"{_DISTRIBUTE}.mirrored_strategy": """_get_local_replica_id _get_replica_id_in_sync_group
        _collective_key_base _get_cross_device_ops""",
    f"{_DISTRIBUTE}.values": """_get_replica _get_cross_replica _update _update_replica _values
        _value_specs _get _get_on_device_or_primary""",
    "tensorflow.python.trackable.base": "_serialize_to_tensors _restore_from_tensors",
    # Attributes of datasets; see `datasets/`.
    f"{DATASET_OPS}.dataset_ops": "_inputs _functions _input_dataset _flat_structure _options_attr",
    f"{DATASET_OPS}.iterator_ops": """_next_internal _serialize_to_tensors _iterator_resource
        _flat_output_types _flat_output_shapes""",
    f"{DATASET_OPS}.structured_function": "_input_structure",
    f"{DATASET_OPS}.batch_op": "_BatchDataset _batch_size _drop_remainder",
    f"{DATASET_OPS}.cache_op": "CacheDataset _filename",
    f"{DATASET_OPS}.from_tensor_slices_op": "_TensorSliceDataset _tensors",
    f"{DATASET_OPS}.interleave_op": "_InterleaveDataset _ParallelInterleaveDataset _cycle_length",
    f"{DATASET_OPS}.load_op": "_LoadDataset _path _compression _reader_func",
    f"{DATASET_OPS}.map_op": "_MapDataset _ParallelMapDataset _num_parallel_calls _deterministic",
    f"{DATASET_OPS}.padded_batch_op": "_PaddedBatchDataset _padded_shapes _padding_values",
    f"{DATASET_OPS}.random_op": "_RandomDataset _seed _seed2 _rerandomize",
    f"{DATASET_OPS}.repeat_op": "_RepeatDataset _count",
    f"{DATASET_OPS}.shuffle_op": """_ShuffleDataset _buffer_size _seed _seed2
        _reshuffle_each_iteration""",
    f"{DATASET_OPS}.zip_op": "_datasets",
    "tensorflow.python.eager.context": "_seed _rng",
}
