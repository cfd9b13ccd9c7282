"""The generative deep learning examples of keras.io."""

from __future__ import annotations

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
    normal,
    one_hot,
    tokens,
    uniform,
)

category = Category("generative")


@category.add(keras_core("tensorflow/generative/vae"))
def vae(example: Example) -> Training:
    example.replace("shape=(28, 28, 1)", "shape=(8, 8, 1)")
    example.replace("7 * 7 * 64", "2 * 2 * 64")
    example.replace("(7, 7, 64)", "(2, 2, 64)")
    example.define(mnist_digits=uniform(8, 8, 1))
    example.run("encoder_inputs =", "decoder =")
    return example.run_to_fit("vae =")


@category.add(keras_core("tensorflow/generative/wgan_gp"))
def wgan_gp(example: Example) -> Training:
    for filters in (64, 128, 256, 512):
        example.replace(f"        {filters},\n", "        4,\n")
    example.replace("discriminator_extra_steps=3", "discriminator_extra_steps=1")
    # The generator normalizes over the batch, so its examples must not all get the same noise.
    example.replace(
        "random_latent_vectors, training",
        "random_latent_vectors + real_images[:, 0, :4, 0], training",
    )
    example.define(noise_dim=4, train_images=normal(28, 28, 1))
    return example.run_to_fit("d_model =")


@category.add(keras_core("tensorflow/generative/dcgan_overriding_train_step"))
def dcgan(example: Example) -> Training:
    example.replace("shape=(64, 64, 3)", "shape=(8, 8, 3)")
    example.replace("8 * 8 * 128", "128")
    example.replace("(8, 8, 128)", "(1, 1, 128)")
    for layer in (
        "Conv2D(128",
        "Conv2DTranspose(128",
        "Conv2DTranspose(256",
        "Conv2DTranspose(512",
    ):
        example.replace(layer, layer[:-3] + "8")
    example.define(latent_dim=4, dataset=batches(uniform(8, 8, 3)))
    return example.run_to_fit("discriminator =")


@category.add(keras_io("generative/conditional_gan"))
def conditional_gan(example: Example) -> Training:
    example.replace("(28, 28, discriminator_in_channels)", "(8, 8, discriminator_in_channels)")
    example.replace("7 * 7 *", "2 * 2 *")
    example.replace("(7, 7, generator_in_channels)", "(2, 2, generator_in_channels)")
    example.replace("Conv2DTranspose(128", "Conv2DTranspose(8")
    example.define(image_size=8, latent_dim=4, dataset=batches(uniform(8, 8, 1), one_hot(10)))
    return example.run_to_fit("discriminator =")


@category.add(keras_core("tensorflow/generative/ddpm"))
def ddpm(example: Example) -> Training:
    example.define(
        img_size=4,
        first_conv_channels=4,
        channel_multiplier=[1],
        widths=[4],
        has_attention=[False],
        num_res_blocks=0,
        norm_groups=2,
        learning_rate=1e-2,
        train_ds=batches(normal(4, 4, 3)),
    )
    return example.run_to_fit("network =")


@category.add(keras_core("tensorflow/generative/ddim"))
def ddim(example: Example) -> Training:
    # The validation metric KID would download an Inception network.
    example.define(
        image_size=4,
        widths=[4, 8],
        block_depth=1,
        ema=0.9,
        checkpoint_callback=None,
        batch_size=BATCH_SIZE,
        KID=keras.metrics.Mean,
        train_dataset=batches(uniform(4, 4, 3, count=3 * BATCH_SIZE), drop_remainder=True),
        val_dataset=None,
    )
    return example.run_to_fit("model =")


@category.add(keras_core("tensorflow/generative/lstm_character_level_text_generation"))
def character_lstm(example: Example) -> Training:
    example.define(
        maxlen=5, chars="abcdef", x=one_hot(6, 5).astype(bool), y=one_hot(6).astype(bool)
    )
    return example.run_to_fit("model =")


@category.add(keras_core("generative/text_generation_with_miniature_gpt"))
def miniature_gpt(example: Example) -> Training:
    # Keras' `tile` no longer takes a tensor of repeats.
    example.replace("ops.tile(", "tf.tile(")
    text = tokens(20, 7)
    example.define(
        tf=tf,
        vocab_size=20,
        maxlen=6,
        embed_dim=8,
        feed_forward_dim=8,
        text_ds=batches(text[:, :-1], text[:, 1:]),
        text_gen_callback=None,
    )
    return example.run_to_fit("model =")


@category.add(keras_io("generative/pixelcnn"))
def pixelcnn(example: Example) -> Training:
    example.replace("filters=128", "filters=8")
    example.replace("input_shape, batch_size=128", f"input_shape, batch_size={BATCH_SIZE}")
    example.define(
        input_shape=(8, 8, 1), n_residual_blocks=1, data=integers(2, 8, 8, 1).astype("float32")
    )
    return example.run_to_fit("inputs =")
