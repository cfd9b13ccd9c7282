"""Fine-tunes ResNet-18 to distinguish vertical from horizontal stripes.

Needs the extra `pretrained`; see docs/pretrained.md.
"""

import keras
import keras_hub
import numpy as np
import tensorflow as tf

import tf_syncdist

random = np.random.default_rng(1)
labels = random.integers(0, 2, 128)
waves = np.sin(np.arange(64) / random.uniform(1, 3, (128, 1)))
images = [
    np.tile(wave, (64, 1)) if label else np.tile(wave, (64, 1)).T
    for wave, label in zip(waves, labels, strict=True)
]
images = np.repeat(127 * (1 + np.array(images, "f4"))[..., None], 3, axis=-1)
data = tf.data.Dataset.from_tensor_slices((images, labels)).shuffle(128, seed=1).batch(16)

strategy = tf_syncdist.SyncReplicasStrategy()
with strategy.scope():
    preset = "hf://timm/resnet18.a1_in1k"
    model = keras_hub.models.ImageClassifier.from_preset(preset, num_classes=2)
    model.preprocessor.image_size = (64, 64)  # By default, images are resized to 224 x 224.
    model.compile(optimizer=keras.optimizers.AdamW(1e-3))
model.fit(data, epochs=2, shuffle=False)
