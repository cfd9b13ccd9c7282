"""The computer vision examples of keras.io."""

from __future__ import annotations

import types

import keras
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
    one_hot,
    uniform,
)

category = Category("vision")

_IMAGE = (8, 8, 3)


@category.add(keras_core("vision/mnist_convnet"))
def mnist_convnet(example: Example) -> Training:
    example.define(input_shape=(12, 12, 1), x_train=uniform(12, 12, 1), y_train=one_hot(10))
    return example.run_to_fit("model =")


@category.add(keras_io("vision/image_classification_with_vision_transformer"))
def vision_transformer(example: Example) -> Training:
    example.define(
        input_shape=_IMAGE,
        image_size=8,
        patch_size=4,
        projection_dim=8,
        transformer_layers=1,
        mlp_head_units=[16],
        x_train=uniform(*_IMAGE),
        y_train=integers(100, 1),
    )
    example.run("data_augmentation =", "data_augmentation.layers")
    return example.run_to_fit("vit_classifier =")


@category.add(keras_core("vision/oxford_pets_image_segmentation"))
def unet(example: Example) -> Training:
    example.replace("[64, 128, 256]", "[8]")
    example.replace("[256, 128, 64, 32]", "[8, 4]")
    data = batches(uniform(*_IMAGE), integers(3, 8, 8, 1))
    example.define(img_size=(8, 8), train_dataset=data, valid_dataset=data)
    example.run("model =")
    return example.run_to_fit("model.compile")


@category.add(keras_io("vision/knowledge_distillation"))
def knowledge_distillation(example: Example) -> Training:
    example.replace("(28, 28, 1)", "(8, 8, 1)")
    example.replace("Conv2D(512", "Conv2D(16")
    example.define(x_train=uniform(8, 8, 1), y_train=integers(10))
    example.run("teacher =", "student =")
    return example.run_to_fit("distiller =")


@category.add(keras_core("vision/autoencoder"))
def autoencoder(example: Example) -> Training:
    example.replace("shape=(28, 28, 1)", "shape=(8, 8, 1)")
    example.define(train_data=uniform(8, 8, 1), test_data=uniform(8, 8, 1))
    return example.run_to_fit("input =")


@category.add(keras_core("vision/cct"))
def compact_transformer(example: Example) -> Training:
    example.replace("[64, 128]", "[4, 8]")
    example.define(
        input_shape=_IMAGE,
        image_size=8,
        projection_dim=8,
        transformer_layers=1,
        x_train=255 * uniform(*_IMAGE),
        y_train=one_hot(10),
    )
    return example.run_to_fit("data_augmentation =")


@category.add(keras_core("vision/conv_lstm"))
def conv_lstm(example: Example) -> Training:
    example.replace("filters=64", "filters=2")
    x, y = uniform(2, 4, 4, 1), uniform(2, 4, 4, 1)
    example.define(x_train=x, y_train=y, x_val=x[:BATCH_SIZE], y_val=y[:BATCH_SIZE])
    return example.run_to_fit("inp =")


@category.add(keras_core("vision/eanet"))
def external_attention(example: Example) -> Training:
    example.define(
        input_shape=_IMAGE,
        embedding_dim=16,
        mlp_dim=8,
        num_transformer_blocks=1,
        x_train=uniform(*_IMAGE),
        y_train=one_hot(100),
    )
    return example.run_to_fit("data_augmentation =")


@category.add(keras_core("vision/mlp_image_classification"))
def fnet(example: Example) -> Training:
    example.define(
        input_shape=_IMAGE,
        image_size=8,
        patch_size=4,
        embedding_dim=8,
        num_blocks=1,
        x_train=uniform(*_IMAGE),
        y_train=integers(100, 1),
    )
    example.run("data_augmentation =", "data_augmentation.layers")
    return example.run_to_fit("fnet_blocks =")


@category.add(keras_core("vision/token_learner"))
def token_learner(example: Example) -> Training:
    data = batches(255 * uniform(*_IMAGE), integers(10, 1))
    example.define(
        INPUT_SHAPE=_IMAGE,
        IMAGE_SIZE=28,
        PATCH_SIZE=14,
        PROJECTION_DIM=8,
        NUM_LAYERS=1,
        train_ds=data,
        val_ds=data,
    )
    return example.run_to_fit("data_augmentation =")


@category.add(keras_core("vision/siamese_contrastive"))
def siamese_contrastive(example: Example) -> Training:
    example.replace("Input((28, 28, 1))", "Input((16, 16, 1))")
    left, right, labels = uniform(16, 16, 1), uniform(16, 16, 1), integers(2).astype("float32")
    example.define(
        x_train_1=left,
        x_train_2=right,
        labels_train=labels,
        x_val_1=right,
        x_val_2=left,
        labels_val=labels,
    )
    return example.run_to_fit("input =")


@category.add(keras_core("vision/attention_mil_classification"))
def multiple_instance_learning(example: Example) -> Training:
    bags, labels = [uniform(4, 4) for _ in range(3)], integers(2, 1)
    example.define(
        train_data=bags, train_labels=labels, val_data=bags, val_labels=labels, tqdm=iter
    )
    return example.run_to_fit("instance_shape =")


@category.add(keras_core("tensorflow/vision/captcha_ocr"))
def captcha_ocr(example: Example) -> Training:
    example.replace("LSTM(128", "LSTM(4")
    example.replace("LSTM(64", "LSTM(4")
    data = batches({"image": uniform(32, 4, 1), "label": 1 + integers(4, 3)})
    example.define(
        img_width=32, img_height=4, characters="abcd", train_dataset=data, validation_dataset=None
    )
    example.run("char_to_num =")
    return example.run_to_fit("model =")


@category.add(keras_core("tensorflow/vision/involution"))
def involution(example: Example) -> Training:
    example.replace("Input(shape=(32, 32, 3))", "Input(shape=(8, 8, 3))")
    example.define(train_ds=batches(uniform(*_IMAGE), integers(10, 1)), test_ds=None)
    return example.run_to_fit("inputs =")


@category.add(keras_core("tensorflow/vision/zero_dce"))
def zero_dce(example: Example) -> Training:
    example.replace("32, (3, 3)", "4, (3, 3)")
    data = batches(uniform(16, 16, 3))
    example.define(train_dataset=data, val_dataset=data)
    return example.run_to_fit("zero_dce_model =")


@category.add(keras_core("tensorflow/vision/semisupervised_simclr"))
def simclr(example: Example) -> Training:
    # With this dtype, current Keras rounds the scale, and so all images, to zero.
    example.replace(', dtype="uint8"', "")
    unlabeled, labeled = (batches(255 * uniform(32, 32, 3), integers(10)) for _ in range(2))
    example.define(
        image_size=32,
        width=8,
        train_dataset=tf.data.Dataset.zip(unlabeled, labeled),
        test_dataset=labeled,
    )
    return example.run_to_fit("pretraining_model =")


@category.add(keras_core("tensorflow/vision/simsiam"))
def simsiam(example: Example) -> Training:
    # The example downloads the code of its ResNet.
    backbone = types.SimpleNamespace(stem=keras.layers.Conv2D(8, 3), learner=lambda x, blocks: x)
    views = tf.data.Dataset.zip(*(batches(255 * uniform(*_IMAGE)) for _ in range(2)))
    example.define(
        CROP_TO=8, PROJECT_DIM=16, LATENT_DIM=8, resnet_cifar10_v2=backbone, steps=6, ssl_ds=views
    )
    return example.run_to_fit("lr_decayed_fn =")


@category.add(keras_io("vision/swin_transformers"))
def swin_transformer(example: Example) -> Training:
    data = batches(uniform(16, 12), one_hot(100))
    example.replace("shape=(256, 12)", "shape=(16, 12)")
    example.define(
        input_shape=_IMAGE, embed_dim=8, num_heads=2, num_mlp=8, dataset=data, dataset_val=None
    )
    return example.run_to_fit("input =")


@category.add(keras_io("vision/convmixer"))
def convmixer(example: Example) -> Training:
    example.replace("image_size=32, filters=256, depth=8", "image_size=8, filters=8, depth=1")
    data = batches(255 * uniform(*_IMAGE), integers(10, 1))
    example.define(train_dataset=data, val_dataset=data)
    return example.run_to_fit("conv_mixer_model =")


@category.add(keras_io("vision/super_resolution_sub_pixel"))
def super_resolution(example: Example) -> Training:
    data = batches(uniform(4, 4, 1), uniform(12, 12, 1))
    example.define(train_ds=data, valid_ds=data, ESPCNCallback=keras.callbacks.Callback)
    return example.run_to_fit("early_stopping_callback =")


@category.add(keras_io("vision/metric_learning"))
def metric_learning(example: Example) -> Training:
    # Each batch has one pair of images per class.
    pairs = batches(uniform(16, 16, 3), drop_remainder=True).map(
        lambda x: tf.stack([x, x[:, ::-1]])
    )
    example.define(
        height_width=16, num_classes=BATCH_SIZE, AnchorPositivePairs=lambda num_batches: pairs
    )
    return example.run_to_fit("inputs =")
