"""The natural language processing examples of keras.io."""

from __future__ import annotations

import types

import tensorflow as tf

from benchmarks.public_programs.example import Example
from benchmarks.public_programs.program import (
    Category,
    Training,
    keras_core,
    keras_io,
)
from benchmarks.public_programs.synthetic import (
    BATCH_SIZE,
    batches,
    integers,
    normal,
    one_hot,
    padded_batches,
    tokens,
)

category = Category("nlp")

_VOCABULARY = 20
_LENGTH = 6


@category.add(keras_core("nlp/addition_rnn"))
def addition_rnn(example: Example) -> Training:
    example.replace("LSTM(128", "LSTM(8")
    x, y = one_hot(12, 7).astype(bool), one_hot(12, 4).astype(bool)
    example.define(x_train=x, y_train=y, x_val=x, y_val=y)
    return example.run_to_fit("num_layers =")


@category.add(keras_core("nlp/bidirectional_lstm_imdb"))
def bidirectional_lstm(example: Example) -> Training:
    example.replace("LSTM(64", "LSTM(4")
    x, y = tokens(_VOCABULARY, _LENGTH), integers(2)
    example.define(
        max_features=_VOCABULARY, x_train=x, y_train=y, x_val=x[:BATCH_SIZE], y_val=y[:BATCH_SIZE]
    )
    return example.run_to_fit("inputs =")


@category.add(keras_core("nlp/neural_machine_translation_with_transformer"))
def translation_transformer(example: Example) -> Training:
    # Keras' `tile` no longer takes a tensor of repeats.
    example.replace("ops.tile(", "tf.tile(")
    source, target = tokens(_VOCABULARY, _LENGTH), tokens(_VOCABULARY, _LENGTH + 1)
    data = batches({"encoder_inputs": source, "decoder_inputs": target[:, :-1]}, target[:, 1:])
    example.define(
        tf=tf,
        vocab_size=_VOCABULARY,
        sequence_length=_LENGTH,
        embed_dim=8,
        latent_dim=8,
        num_heads=2,
        train_ds=data,
        val_ds=None,
    )
    return example.run_to_fit("encoder_inputs =")


@category.add(keras_core("tensorflow/nlp/end_to_end_mlm_with_bert"))
def masked_language_model(example: Example) -> Training:
    config = types.SimpleNamespace(
        MAX_LEN=_LENGTH,
        VOCAB_SIZE=_VOCABULARY,
        EMBED_DIM=8,
        NUM_HEAD=2,
        FF_DIM=8,
        NUM_LAYERS=1,
        LR=1e-3,
        NUM_EPOCHS=2,
        STEPS_PER_EPOCH=None,
    )
    is_masked = integers(2, _LENGTH).astype("float32")
    data = batches(tokens(_VOCABULARY, _LENGTH), tokens(_VOCABULARY, _LENGTH), is_masked)
    example.define(config=config, Config=config, mlm_ds=data, generator_callback=None)
    return example.run_to_fit("loss_fn =")


@category.add(keras_core("tensorflow/nlp/lstm_seq2seq"))
def lstm_seq2seq(example: Example) -> Training:
    example.define(
        latent_dim=8,
        num_encoder_tokens=5,
        num_decoder_tokens=7,
        encoder_input_data=one_hot(5, 4),
        decoder_input_data=one_hot(7, _LENGTH),
        decoder_target_data=one_hot(7, _LENGTH),
    )
    return example.run_to_fit("encoder_inputs =")


@category.add(keras_io("nlp/ner_transformers"))
def named_entities(example: Example) -> Training:
    data = padded_batches(1 + integers(_VOCABULARY - 1, _LENGTH), 1 + integers(4, _LENGTH))
    example.define(num_tags=5, vocab_size=_VOCABULARY, train_dataset=data)
    return example.run_to_fit("ner_model =")


@category.add(keras_core("tensorflow/nlp/pretrained_word_embeddings"))
def frozen_word_embeddings(example: Example) -> Training:
    example.replace("Conv1D(128", "Conv1D(8")
    x, y = tokens(_VOCABULARY, 150), integers(3)
    example.define(
        num_tokens=_VOCABULARY,
        embedding_dim=4,
        embedding_matrix=normal(4, count=_VOCABULARY),
        class_names="abc",
        x_train=x,
        y_train=y,
        x_val=x,
        y_val=y,
    )
    return example.run_to_fit("embedding_layer =")


@category.add(keras_core("tensorflow/nlp/text_classification_from_scratch"))
def text_from_scratch(example: Example) -> Training:
    texts = [" ".join(f"Word{token}!" for token in row if token) for row in tokens(_VOCABULARY, 30)]
    data = batches(texts, integers(2))
    example.define(
        max_features=_VOCABULARY,
        embedding_dim=8,
        sequence_length=30,
        raw_train_ds=data,
        raw_val_ds=data,
        raw_test_ds=data,
    )
    return example.run_to_fit("vectorize_layer =")


@category.add(keras_io("nlp/text_classification_with_transformer"))
def text_transformer(example: Example) -> Training:
    example.replace("inputs, training)", "inputs, training=None)")
    x, y = tokens(_VOCABULARY, _LENGTH), integers(2)
    example.define(vocab_size=_VOCABULARY, maxlen=_LENGTH, x_train=x, y_train=y, x_val=x, y_val=y)
    return example.run_to_fit("inputs =")


@category.add(keras_io("nlp/text_classification_with_switch_transformer"))
def switch_transformer(example: Example) -> Training:
    if "inputs, training)" in example:  # Only revisions for Keras 2 lack the default.
        example.replace("inputs, training)", "inputs, training=None)")
    # The model needs full batches.
    x, y = tokens(_VOCABULARY, _LENGTH)[: 2 * BATCH_SIZE], integers(2, count=2 * BATCH_SIZE)
    example.define(
        vocab_size=_VOCABULARY,
        num_tokens_per_example=_LENGTH,
        batch_size=BATCH_SIZE,
        num_experts=2,
        x_train=x,
        y_train=y,
        x_val=x,
        y_val=y,
    )
    return example.run_to_fit("classifier =")
